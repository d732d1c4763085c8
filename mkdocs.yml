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
  redirects:  # addresses that earlier releases had
    docs/ARCHITECTURE.html: docs/contributing/ARCHITECTURE.html
    docs/DIVERGENCE.html: docs/contributing/DIVERGENCE.html
    docs/FORMAT.html: docs/contributing/FORMAT.html
    docs/LAYOUTS.html: docs/contributing/LAYOUTS.html
    docs/TESTING.html: docs/contributing/TESTING.html
    docs/OPERATIONS.html: docs/DEPLOY.html
    docs/SETTINGS.html: docs/reference/settings.html
extra_css: [tools/site_files/manual.css]
extra_javascript: [tools/site_files/questions.js]

plugins:
  - search:
      separator: '[\s\-,:;!?=\[\]()"`/]+|\.(?!\d)'
      fields: {title: {boost: 15}}
      pipeline: [stemmer, stopWordFilter, trimmer]

markdown_extensions:
  - admonition
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.highlight
  - pymdownx.superfences

nav:
  - Overview: README.md
  - Get started:
      - Tutorial: docs/GUIDE.md
      - docs/HOW_IT_WORKS.md
      - docs/TOOLS.md
      - docs/GLOSSARY.md
  - Examples: examples/README.md
  - Write programs:
      - docs/RECORDS.md
      - docs/GROUPS.md
      - docs/EXACTLY_ONCE.md
      - docs/MODELS.md
      - docs/STATE.md
      - docs/JOINS.md
      - docs/STATE_TOOLS.md
      - docs/QUEUES.md
      - docs/DEPLOYMENTS.md
  - Ray Data and Serve:
      - docs/PIPELINES.md
      - docs/TABLES.md
      - docs/SERVE.md
  - Coming from Kafka:
      - docs/KAFKA_CLIENTS.md
      - docs/FROM_KAFKA.md
  - Run a cluster:
      - docs/DEPLOY.md
      - docs/KUBERNETES.md
      - docs/SIZING.md
      - docs/CHANGE.md
      - docs/TROUBLESHOOTING.md
      - docs/FAILURES.md
      - docs/MONITORING.md
      - docs/CONSOLE.md
      - docs/SECURITY.md
      - docs/ARCHIVE.md
  - Guarantees and evidence:
      - docs/SEMANTICS.md
      - docs/PERFORMANCE.md
      - docs/PUBLISHED.md
      - docs/COMPATIBILITY.md
      - Changelog: CHANGELOG.md
  - Reference:
      - docs/reference/README.md
      - docs/reference/api.md
      - docs/reference/api-aio.md
      - docs/reference/api-serve.md
      - docs/reference/api-testing.md
      - docs/reference/api-types.md
      - docs/reference/errors.md
      - docs/reference/commands.md
      - docs/reference/settings.md
      - docs/reference/environment.md
      - docs/reference/limits.md
      - docs/reference/metrics.md
      - docs/reference/permissions.md
      - docs/reference/kafka.md
      - docs/reference/benchmarks.md
  - For contributors:
      - docs/contributing/ARCHITECTURE.md
      - docs/contributing/DIVERGENCE.md
      - docs/contributing/FORMAT.md
      - docs/contributing/LAYOUTS.md
      - docs/contributing/REQUESTS.md
      - docs/contributing/TESTING.md
