site_name: gossip_hvd
site_description: "A Horovod plug-in for PyTorch and Keras that trains by gossip between machines: Crossover-SGD, Gossip-PGA and GossipGraD"
site_dir: build/site
use_directory_urls: false  # so that the pages also open as files; the search needs a server
strict: true

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
extra_css: [site.css]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

hooks: [tools/docs_pages.py]
watch: [README.md]

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

plugins:
  - search:
      pipeline: [stopWordFilter]
      separator: '[\s\-,:!=\[\]()"`]+|\.(?!\d)'

nav:
  - Home: index.md
  - Guide:
      - guide/first-run.md
      - guide/pytorch.md
      - guide/keras.md
      - guide/fast.md
      - guide/cluster.md
      - guide/anywhere.md
  - "Reference: your script":
      - reference/pytorch.md
      - reference/keras.md
      - reference/horovod.md
      - reference/from-ddp.md
      - reference/integrations.md
      - examples/README.md
  - "Reference: options":
      - reference/choosing.md
      - reference/learning-rate.md
      - reference/methods.md
      - reference/results.md
  - "Reference: running a job":
      - reference/clusters.md
      - reference/checkpoints.md
      - reference/fault-tolerance.md
      - reference/observing.md
      - reference/run.md
      - reference/same-batch.md
      - reference/meeting.md
  - "Reference: looking things up":
      - reference/messages.md
      - reference/troubleshooting.md
      - reference/installing.md
      - reference/compatibility.md
      - reference/glossary.md
  - API reference:
      - reference/api/torch.md
      - reference/api/keras.md
      - reference/api/tensorflow.md
      - reference/api/integrations.md
      - reference/api/methods.md
      - reference/api/topology.md
      - reference/api/analysis.md
      - reference/api/errors.md
  - Project:
      - CHANGELOG.md
      - benchmarks/README.md
      - benchmarks/studies/README.md
      - ARCHITECTURE.md
      - CONTRIBUTING.md
      - tools/README.md
      - SECURITY.md
