# Two pods of two ranks for Kubeflow's MPI operator; each pod is a node.
#     kubectl apply -f examples/clusters/mpijob.yaml
#     until kubectl logs -f job/gossip-launcher; do sleep 5; done
# The operator creates that Job only when all workers are ready, so the first tries fail.
# The image is that of the project's Dockerfile with openssh-server: see docs/reference/clusters.md.
apiVersion: kubeflow.org/v2beta1
kind: MPIJob
metadata:
  name: gossip
spec:
  mpiImplementation: OpenMPI
  slotsPerWorker: 2
  launcherCreationPolicy: WaitForWorkersReady
  runPolicy:
    cleanPodPolicy: Running
  mpiReplicaSpecs:
    Launcher:
      replicas: 1
      template:
        spec:
          containers:
            - name: launcher
              image: &image gossip_hvd:sshd  # its name in your registry
              command: [sh, -c]
              args:
                # Ranks start through ssh: of the image's variables they get those after -x.
                - >-
                  exec mpirun --bind-to none --map-by slot --mca pml ob1 --mca btl ^openib
                  --mca plm_rsh_args "-o ConnectionAttempts=10 -o StrictHostKeyChecking=accept-new"
                  -x PATH -x OMP_NUM_THREADS=1
                  python examples/torch_digits.py
    Worker:
      replicas: 2
      template:
        spec:
          containers:
            - name: worker
              image: *image
              # The operator mounts its keys with wider permissions than sshd accepts.
              command: [/usr/sbin/sshd, -De, -o, StrictModes=no]
              readinessProbe:
                tcpSocket: {port: 22}
              resources:
                limits: {cpu: 2, memory: 4Gi}  # and nvidia.com/gpu: 2
              volumeMounts:
                - {name: shared-memory, mountPath: /dev/shm}
          volumes:
            - name: shared-memory
              emptyDir: {medium: Memory}
