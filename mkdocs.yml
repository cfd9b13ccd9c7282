site_name: tf-syncdist
site_description: Fault-tolerant data-parallel training for Keras 3 on TensorFlow

theme:
  name: material
  font: false  # No requests to Google Fonts.
  # Without a second sidebar (toc.integrate), code of 100 columns fits at 1,200 pixels.
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight, toc.integrate]

extra_css: [site.css]

# --strict turns these warnings into errors.
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false  # Reads the source without importing TensorFlow.
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 3
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_full_path: false
            show_root_heading: true
            show_source: false

nav:
  - Overview: index.md
  - "Get started":
      - Installation and upgrades: versions.md
      - Concepts: concepts.md
      - Limitations: limitations.md
      - Migration: migration.md
  - "Tutorials":
      - From one process to three hosts: tutorial.md
      - Fine-tuning: pretrained.md
  - "How-to: train":
      - Writing a script: scripts.md
      - Verifying a script: verify.md
      - Input pipelines: input.md
      - Checkpoints: checkpoints.md
      - Evaluation and prediction: evaluation.md
      - Elastic training: elastic.md
      - Hyperparameter search: search.md
  - "How-to: speed up":
      - Choosing options: options.md
      - From symptom to option: scaling.md
      - Stragglers: cutoffs.md
      - Slow networks: networks.md
      - Model averaging: mixing.md
      - Embeddings: embeddings.md
      - GPUs and XLA: gpus.md
  - "How-to: deploy":
      - Launching jobs: cluster.md
      - Kubernetes, Slurm and Ray: platforms.md
      - Security: security.md
      - Monitoring: monitoring.md
      - Troubleshooting: troubleshooting.md
  - "Reference":
      - Python API: api.md
      - Configuration: configuration.md
      - Keras features: keras.md
      - Differences from one process: differences.md
  - "Explanation":
      - Training semantics: semantics.md
      - Fault tolerance: guarantees.md
      - Benchmarks: performance.md
      - Papers and simulations: papers.md
  - "For contributors":
      - Architecture: architecture.md
      - Failover: failover.md
