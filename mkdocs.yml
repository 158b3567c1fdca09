# `make site` builds the pages from these documents, as they lie in the repository: .cache/site holds links to them.
site_name: fedbucket
site_description: Serverless federated learning with differential privacy
docs_dir: .cache/site
site_dir: build/site
use_directory_urls: false
exclude_docs: |
  /benchmarks/**/*.*
  /examples/**/*.*
  /infra/**/*.*
  !*.md
  !/examples/lenders/gains.json
  *.py
copyright: Apache 2.0

theme:
  name: material
  font: false
  palette:
    - media: "(prefers-color-scheme: light)"
      primary: teal
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
  features:
    - content.code.copy
    - navigation.top
    - navigation.tabs
    - search.highlight

plugins:
  - search

hooks: [docs/site.py]

markdown_extensions:
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

validation:
  omitted_files: ignore
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: README.md
  - Manual:
      - docs/README.md
      - Concepts:
          - docs/concepts/how-it-works.md
          - docs/concepts/ways-to-train.md
          - docs/concepts/noise.md
      - Analyst:
          - docs/tutorial/csv-to-predictions.md
          - docs/tutorial/study-without-data.md
          - docs/how-to/install.md
          - docs/how-to/python.md
          - docs/how-to/tables.md
          - docs/how-to/regression.md
          - docs/how-to/validate.md
          - docs/how-to/images-and-text.md
          - docs/how-to/read-your-files.md
          - docs/how-to/use-a-model.md
          - docs/how-to/publish.md
      - ML engineer:
          - docs/tutorial/the-loop-by-hand.md
          - docs/how-to/pytorch-task.md
          - docs/how-to/own-training-loop.md
          - docs/how-to/private-training.md
          - docs/how-to/fedavg.md
          - docs/how-to/language-models.md
          - docs/how-to/same-preparation.md
          - docs/how-to/private-score.md
          - docs/how-to/finished-weights.md
          - docs/how-to/other-frameworks.md
      - Coordinator:
          - docs/how-to/consortium.md
          - docs/how-to/monthly-data.md
          - docs/how-to/console.md
      - Data protection officer:
          - docs/concepts/security-review.md
          - docs/concepts/privacy.md
          - docs/how-to/approve.md
      - Operator:
          - docs/how-to/deploy.md
          - docs/how-to/own-hardware.md
          - docs/how-to/s3-store.md
          - docs/how-to/scale.md
          - docs/how-to/operate.md
      - Everyone:
          - examples/README.md
          - docs/how-to/troubleshoot.md
  - Reference:
      - docs/reference/cli.md
      - docs/reference/settings.md
      - docs/reference/api.md
      - docs/reference/table-studies.md
      - docs/reference/files.md
      - docs/reference/prediction.md
      - docs/reference/tasks.md
      - docs/reference/baselines.md
      - docs/reference/personalizing.md
      - docs/reference/preparation-checks.md
      - docs/reference/consent.md
      - docs/reference/deployment.md
      - docs/reference/operations.md
      - docs/reference/upgrading.md
      - docs/reference/glossary.md
  - Specification:
      - docs/specification/architecture.md
      - docs/specification/format.md
      - docs/specification/trusted-core.md
      - docs/specification/privacy-proofs.md
      - docs/specification/threat-model.md
      - docs/specification/vulnerabilities.md
      - docs/specification/table-models.md
      - docs/specification/statistical-methods.md
      - docs/specification/benchmarks.md
      - infra/checklist.md
      - docs/specification/decisions.md
      - docs/specification/comparison.md
  - Project:
      - CHANGELOG.md
      - CONTRIBUTING.md
      - docs/development.md
      - SECURITY.md
