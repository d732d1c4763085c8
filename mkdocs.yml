# The manual as a site with search: `make docs` builds it in build/site, and fails on a dead link or anchor.
# Paths are those of the repository (tools/site.py).
site_name: raftlog
site_dir: build/site
use_directory_urls: false
strict: true
hooks: [tools/site.py]
watch: [README.md]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # they would come from another host
  icon: {logo: material/text-box-multiple-outline}
  features: [content.code.copy, navigation.footer, navigation.indexes]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
extra:
  generator: false
extra_css: [tools/site_files/manual.css]
extra_javascript: [tools/site_files/questions.js]

plugins:
  - search:
      separator: '[\s\-,:;!?=\[\]()"`/]+|\.(?!\d)'
      fields: {title: {boost: 15}}
      pipeline: [stemmer, stopWordFilter, trimmer]
  # tools/reference/api.py lists the names to describe, and tools/reference/docstrings.py converts their docstrings.
  - mkdocstrings:
      enable_inventory: false
      handlers:
        python:
          options:
            extensions: [tools/reference/docstrings.py]
            allow_inspection: false  # Importing some modules would import Ray.
            docstring_style: null
            filters: ["!^_"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            line_length: 80
            show_bases: false
            show_if_no_docstring: true
            show_overloads: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

markdown_extensions:
  - admonition
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.highlight
  - pymdownx.superfences

nav:
  - Overview: README.md
  - Contents: docs/README.md
  - Start:
      - docs/start/install.md
      - docs/start/tutorial.md
      - docs/start/how-it-works.md
      - docs/start/speed-and-limits.md
      - Examples: examples/README.md
  - Use the log:
      - docs/use/records.md
      - docs/use/groups.md
      - docs/use/transactions.md
      - docs/use/retention.md
      - docs/use/queues.md
      - docs/use/serve.md
  - Process streams:
      - docs/process/basics.md
      - docs/process/failures.md
      - docs/process/state.md
      - docs/process/windows.md
      - docs/process/joins.md
      - docs/process/ray-data.md
      - docs/process/tables.md
      - docs/process/deployments.md
  - Develop:
      - docs/develop/workflow.md
      - docs/develop/stuck.md
  - Kafka:
      - docs/kafka/clients.md
      - docs/kafka/migrate.md
      - docs/kafka/mirror.md
  - Operate:
      - docs/operate/machines.md
      - docs/operate/kubernetes.md
      - docs/operate/scale.md
      - docs/operate/monitor.md
      - docs/operate/security.md
      - docs/operate/archive.md
      - docs/operate/upgrade.md
      - docs/operate/repair.md
  - API:
      - docs/reference/api.md
      - docs/reference/api-functions.md
      - docs/reference/api-log.md
      - docs/reference/api-classes.md
      - docs/reference/api-modules.md
      - docs/reference/api-results.md
  - Reference:
      - docs/reference/errors.md
      - docs/reference/commands.md
      - docs/reference/settings.md
      - docs/reference/environment.md
      - docs/reference/limits.md
      - docs/reference/metrics.md
      - docs/reference/permissions.md
      - docs/reference/kafka.md
  - Changelog: CHANGELOG.md
