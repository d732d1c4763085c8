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
    docs/GLOSSARY.html: docs/reference/glossary.html
    docs/LAYOUTS.html: docs/contributing/LAYOUTS.html
    docs/TESTING.html: docs/contributing/TESTING.html
    docs/OPERATIONS.html: docs/RUN_A_CLUSTER.html
    docs/DEPLOY.html: docs/RUN_A_CLUSTER.html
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
  - Contents: docs/README.md
  - Get started:
      - Tutorial: docs/GUIDE.md
      - docs/HOW_IT_WORKS.md
      - docs/TOOLS.md
  - Examples: examples/README.md
  - Produce and consume:
      - docs/RECORDS.md
      - docs/GROUPS.md
      - docs/RETENTION.md
      - docs/ASYNCIO.md
  - Process streams:
      - docs/EXACTLY_ONCE.md
      - docs/DEAD_LETTERS.md
      - docs/MODELS.md
      - docs/DEPLOYMENTS.md
      - docs/STATE.md
      - docs/WINDOWS.md
      - docs/AGGREGATES.md
      - docs/JOINS.md
      - docs/REGROUP.md
      - docs/STATE_TOOLS.md
      - docs/TRANSACTIONS.md
  - Queue tasks:
      - docs/QUEUES.md
      - docs/QUEUE_WORKERS.md
      - docs/SCHEDULES.md
      - docs/RUNS.md
  - Ray Data and Serve:
      - docs/PIPELINES.md
      - docs/SCHEMAS.md
      - docs/TABLES.md
      - docs/UPSERTS.md
      - docs/SERVE.md
  - Coming from Kafka:
      - docs/MIRROR.md
      - docs/KAFKA_CLIENTS.md
      - docs/FROM_KAFKA.md
      - docs/MIGRATE.md
  - Run a cluster:
      - docs/RUN_A_CLUSTER.md
      - docs/KUBERNETES.md
      - docs/RAYCLUSTER.md
      - docs/CONNECT.md
      - docs/NODES.md
      - docs/SIZING.md
      - docs/CHANGE.md
      - docs/UPGRADE.md
      - docs/BACKUP.md
      - docs/UNDO.md
      - docs/ARCHIVE.md
  - Monitor and troubleshoot:
      - docs/MONITORING.md
      - docs/MONITOR_PROGRAMS.md
      - docs/CONSOLE.md
      - docs/TROUBLESHOOTING.md
      - docs/TROUBLESHOOTING_CONSUMERS.md
      - docs/FAILURES.md
  - Security:
      - docs/SECURITY.md
      - docs/ACLS.md
      - docs/QUOTAS.md
      - docs/ERASE.md
  - Guarantees and evidence:
      - docs/SEMANTICS.md
      - docs/TESTED.md
      - docs/PERFORMANCE.md
      - docs/PUBLISHED.md
      - docs/COMPATIBILITY.md
      - Changelog: CHANGELOG.md
  - Runbooks:
      - docs/runbooks/README.md
      - docs/runbooks/skip-a-record.md
      - docs/runbooks/more-partitions.md
      - docs/runbooks/damaged-data.md
      - docs/runbooks/lost-majority.md
      - docs/runbooks/restore-from-archive.md
      - docs/runbooks/second-region.md
      - docs/runbooks/move-data.md
      - docs/runbooks/move-archive.md
      - docs/runbooks/back-to-kafka.md
      - docs/runbooks/kubernetes.md
      - docs/runbooks/gitops.md
      - docs/runbooks/ray-up.md
  - Reference:
      - docs/reference/README.md
      - docs/reference/glossary.md
      - API:
          - docs/reference/api.md
          - docs/reference/api-cluster.md
          - docs/reference/api-records.md
          - docs/reference/api-processing.md
          - docs/reference/api-state.md
          - docs/reference/api-queues.md
          - docs/reference/api-data.md
          - docs/reference/api-admin.md
          - docs/reference/api-backups.md
          - docs/reference/api-aio.md
          - docs/reference/api-serve.md
          - docs/reference/api-testing.md
          - docs/reference/api-types.md
          - docs/reference/errors.md
      - Commands and settings:
          - docs/reference/commands.md
          - docs/reference/settings.md
          - docs/reference/environment.md
          - docs/reference/limits.md
          - docs/reference/metrics.md
          - docs/reference/permissions.md
      - Programs:
          - docs/reference/clients.md
          - docs/reference/groups.md
          - docs/reference/processors.md
          - docs/reference/deployments.md
          - docs/reference/state.md
          - docs/reference/event-time.md
          - docs/reference/queues.md
          - docs/reference/recipes.md
      - Ray Data and Serve:
          - docs/reference/datasets.md
          - docs/reference/typed-columns.md
          - docs/reference/table-columns.md
          - docs/reference/table-offsets.md
          - docs/reference/debezium.md
          - docs/reference/serve-tasks.md
      - Kafka:
          - docs/reference/kafka.md
          - docs/reference/kafka-differences.md
          - docs/reference/kafka-clients.md
          - docs/reference/kafka-applications.md
          - docs/reference/share-groups.md
      - Clusters:
          - docs/reference/cluster.md
          - docs/reference/brokers.md
          - docs/reference/sizing.md
          - docs/reference/health.md
          - docs/reference/logs.md
          - docs/reference/console.md
          - docs/reference/authentication.md
          - docs/reference/access-control.md
          - docs/reference/archive.md
          - docs/reference/durability.md
          - docs/reference/deletion.md
          - docs/reference/releases.md
          - docs/reference/benchmarks.md
  - For contributors:
      - CONTRIBUTING.md
      - docs/contributing/ARCHITECTURE.md
      - docs/contributing/BROKER.md
      - docs/contributing/PROCESSING.md
      - docs/contributing/CLUSTER.md
      - docs/contributing/DIVERGENCE.md
      - docs/contributing/FORMAT.md
      - docs/contributing/LAYOUTS.md
      - docs/contributing/REQUESTS.md
      - docs/contributing/TESTING.md
      - docs/contributing/FAULT_TESTS.md
