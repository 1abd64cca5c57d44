# The documentation as a site: make docs, then open site/index.html, or serve site/ to search in it.
# Nothing in it comes from another host; tests/docs/test_site.py looks.
site_name: Shoal
site_description: Peer-to-peer federated learning for PyTorch
site_url: ""
use_directory_urls: false
docs_dir: docs
site_dir: site
hooks: [scripts/site_hooks.py]

theme:
  name: material
  font: false
  icon:
    logo: material/fishbowl-outline
  favicon: images/icon.svg
  features:
    - navigation.sections
    - navigation.top
    - navigation.footer
    - content.code.copy
    - toc.follow
    - search.suggest
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      accent: teal
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      accent: teal
      toggle: {icon: material/weather-sunny, name: Light}
extra_css: [stylesheets/site.css]
extra:
  generator: false

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            show_root_heading: true
            show_source: false
            show_if_no_docstring: false
            members_order: source
            heading_level: 2
            docstring_style: null
            separate_signature: true
            show_signature_annotations: true

markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.arithmatex: {generic: true}
  - pymdownx.highlight: {anchor_linenums: false}
  - pymdownx.superfences
  - pymdownx.inlinehilite

validation:
  links: {anchors: warn, absolute_links: warn, unrecognized_links: warn, not_found: warn}
  nav: {omitted_files: warn, not_found: warn}

nav:
  - Overview: index.md
  - README: introduction.md
  - Tutorial: quickstart.md
  - Guides:
      - Prepare data: data.md
      - Train language models: models.md
      - Train other tasks: tasks.md
      - Analyse tables: statistics.md
      - Agree on a data dictionary: dictionary.md
      - Run a study: study.md
      - Read and change the recipe: recipe.md
      - Choose a strategy: strategies.md
      - Deal with a harmful or different member: harm.md
      - Use your own training loop: your-program.md
      - Run a Flower app: flower.md
      - Use a GPU or a Mac: hardware.md
      - Evaluate a model: evaluate.md
      - Protect privacy: privacy.md
      - Join a mesh: join.md
      - Run a consortium: consortium.md
      - Compare and continue a model: lifecycle.md
      - Adapt a model to your site: own.md
      - Serve and export: serving.md
      - Load a model in Python: notebook.md
      - Compress a model: compress.md
      - Run on edge devices: follow.md
      - Monitor: dashboard.md
      - Operate: operate.md
      - Deploy: deploy.md
      - Troubleshoot: faq.md
  - Concepts:
      - Training algorithm: how.md
      - Consensus and checkpoints: consensus.md
      - Threat model: security.md
      - Glossary: glossary.md
  - Benchmarks:
      - Results: benchmarks/results.md
      - Model compression: reference/compression-results.md
  - Reference:
      - Command line: reference/commands.md
      - Configuration: configuration.md
      - Python API: reference/python.md
      - gRPC API: reference/grpc.md
      - Data formats: reference/data.md
      - Inference: reference/inference.md
      - Privacy: reference/privacy.md
      - Screening: reference/screening.md
      - Strategies and exact rounds: reference/rounds.md
      - Architectures: architectures.md
      - Run logs and trackers: tracking.md
      - Diagnostics: doctor.md
      - Checkpoint format: verify.md
      - Signed messages: reference/signatures.md
      - Protocol limits: limits.md
      - Changelog: changelog.md
  - Development:
      - Architecture: architecture.md
      - Contributing: contributing.md
      - Design notes:
          - Overview: design/index.md
          - Consensus: design/consensus.md
          - Network: design/network.md
          - Storage: design/storage.md
          - Deltas and screening: design/aggregation.md
          - Sums: design/sums.md
          - Training: design/training.md
          - Jobs: design/jobs.md
      - Client: parts/client.md
      - Compression: parts/compression.md
      - Gossip: parts/gossip.md
      - Aggregation: parts/aggregation.md
      - Consensus: parts/consensus.md
      - Training: parts/training.md
      - Node: parts/node.md
      - Network protocol: parts/proto.md
