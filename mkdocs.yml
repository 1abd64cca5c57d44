# The documentation as a site: make docs, then open site/index.html, or serve site/ to search in it.
# Nothing in it comes from another host; tests/docs/test_site.py looks.
site_name: Shoal
site_description: Train one language model together on many machines, with no server in the middle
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
          paths: [.]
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

# A page that is not there yet, or not any more, is left out of it (scripts/site_hooks.py).
nav:
  - Shoal: index.md
  - Use it:
      - Quick start: quickstart.md
      - Join a friend's mesh: join.md
      - Your own text and conversations: data.md
      - Your own models: models.md
      - Sort, find, translate, hear, see: tasks.md
      - Your own training program: your-program.md
      - Privacy for each record: privacy.md
      - Which architectures go through whole: architectures.md
      - Look at it: dashboard.md
      - Runs, trackers and traces: tracking.md
      - What is wrong with it: doctor.md
      - Serve a checkpoint: serving.md
      - In a notebook: notebook.md
      - Follow with a small machine: follow.md
      - Make a model smaller: compress.md
      - Prove a checkpoint: verify.md
      - Operate: operate.md
      - Run it for good: deploy.md
      - Questions: faq.md
  - How it works:
      - From a gradient to a certificate: how.md
      - Architecture: architecture.md
      - Threat model: security.md
      - Limits: limits.md
      - Change Shoal: contributing.md
      - A delta and its bytes: parts/compression.md
      - Deltas in the mesh: parts/gossip.md
      - Consensus: parts/consensus.md
      - Training: parts/training.md
      - The daemon: parts/node.md
      - The wire: parts/proto.md
      - Decisions: adr/
  - Reference:
      - Configuration: configuration.md
      - Commands: reference/commands.md
      - gRPC: reference/grpc.md
      - Python: reference/python.md
      - Changes: changelog.md
