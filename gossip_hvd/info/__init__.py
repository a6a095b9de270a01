"""What has the launcher given this job? The examples and ``gossip_hvd info`` ask that."""
