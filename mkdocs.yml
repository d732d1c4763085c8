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
    docs/OPERATIONS.html: docs/operate/machines.html
    docs/DEPLOY.html: docs/operate/machines.html
    docs/SETTINGS.html: docs/reference/settings.html
    docs/GUIDE.html: docs/start/tutorial.html
    docs/HOW_IT_WORKS.html: docs/start/how-it-works.html
    docs/SEMANTICS.html: docs/start/guarantees.html
    docs/reference/durability.html: docs/start/guarantees.html
    docs/TOOLS.html: docs/start/tools.html
    docs/RECORDS.html: docs/use/records.html
    docs/ASYNCIO.html: docs/use/records.html
    docs/reference/clients.html: docs/use/records.html
    docs/GROUPS.html: docs/use/groups.html
    docs/TROUBLESHOOTING_CONSUMERS.html: docs/use/groups.html
    docs/reference/groups.html: docs/use/groups.html
    docs/TRANSACTIONS.html: docs/use/transactions.html
    docs/RETENTION.html: docs/use/retention.html
    docs/ERASE.html: docs/use/retention.html
    docs/reference/deletion.html: docs/use/retention.html
    docs/QUEUES.html: docs/use/queues.html
    docs/QUEUE_WORKERS.html: docs/use/queues.html
    docs/SCHEDULES.html: docs/use/queues.html
    docs/reference/queues.html: docs/use/queues.html
    docs/RUNS.html: docs/use/runs.html
    docs/PIPELINES.html: docs/use/ray-data.html
    docs/SCHEMAS.html: docs/use/ray-data.html
    docs/reference/datasets.html: docs/use/ray-data.html
    docs/reference/typed-columns.html: docs/use/ray-data.html
    docs/TABLES.html: docs/use/tables.html
    docs/UPSERTS.html: docs/use/tables.html
    docs/reference/table-columns.html: docs/use/tables.html
    docs/reference/table-offsets.html: docs/use/tables.html
    docs/reference/debezium.html: docs/use/tables.html
    docs/SERVE.html: docs/use/serve.html
    docs/reference/serve-tasks.html: docs/use/serve.html
    docs/reference/recipes.html: docs/use/recipes.html
    docs/EXACTLY_ONCE.html: docs/process/basics.html
    docs/MODELS.html: docs/process/basics.html
    docs/DEAD_LETTERS.html: docs/process/failures.html
    docs/runbooks/skip-a-record.html: docs/process/failures.html
    docs/reference/processors.html: docs/process/failures.html
    docs/STATE.html: docs/process/state.html
    docs/STATE_TOOLS.html: docs/process/state.html
    docs/reference/state.html: docs/process/state.html
    docs/WINDOWS.html: docs/process/windows.html
    docs/AGGREGATES.html: docs/process/windows.html
    docs/reference/event-time.html: docs/process/windows.html
    docs/JOINS.html: docs/process/joins.html
    docs/REGROUP.html: docs/process/joins.html
    docs/DEPLOYMENTS.html: docs/process/deployments.html
    docs/MONITOR_PROGRAMS.html: docs/process/deployments.html
    docs/reference/deployments.html: docs/process/deployments.html
    docs/MIRROR.html: docs/kafka/mirror.html
    docs/KAFKA_CLIENTS.html: docs/kafka/clients.html
    docs/reference/kafka-clients.html: docs/kafka/clients.html
    docs/reference/kafka-applications.html: docs/kafka/clients.html
    docs/reference/share-groups.html: docs/kafka/clients.html
    docs/FROM_KAFKA.html: docs/kafka/migrate.html
    docs/MIGRATE.html: docs/kafka/migrate.html
    docs/runbooks/back-to-kafka.html: docs/kafka/migrate.html
    docs/reference/kafka-differences.html: docs/kafka/migrate.html
    docs/RUN_A_CLUSTER.html: docs/operate/machines.html
    docs/CONNECT.html: docs/operate/machines.html
    docs/reference/cluster.html: docs/operate/machines.html
    docs/runbooks/ray-up.html: docs/operate/ray-up.html
    docs/KUBERNETES.html: docs/operate/kubernetes.html
    docs/RAYCLUSTER.html: docs/operate/kubernetes.html
    docs/runbooks/kubernetes.html: docs/operate/kubernetes-platform.html
    docs/runbooks/gitops.html: docs/operate/kubernetes-platform.html
    docs/SIZING.html: docs/operate/sizing.html
    docs/reference/sizing.html: docs/operate/sizing.html
    docs/CHANGE.html: docs/operate/scale.html
    docs/NODES.html: docs/operate/scale.html
    docs/reference/brokers.html: docs/operate/scale.html
    docs/runbooks/more-partitions.html: docs/operate/scale.html
    docs/runbooks/move-data.html: docs/operate/scale.html
    docs/UPGRADE.html: docs/operate/upgrade.html
    docs/COMPATIBILITY.html: docs/operate/upgrade.html
    docs/reference/releases.html: docs/operate/upgrade.html
    docs/ARCHIVE.html: docs/operate/archive.html
    docs/reference/archive.html: docs/operate/archive.html
    docs/runbooks/move-archive.html: docs/operate/archive.html
    docs/BACKUP.html: docs/operate/restore.html
    docs/UNDO.html: docs/operate/restore.html
    docs/MONITORING.html: docs/operate/monitor.html
    docs/CONSOLE.html: docs/operate/monitor.html
    docs/reference/health.html: docs/operate/monitor.html
    docs/reference/console.html: docs/operate/monitor.html
    docs/reference/logs.html: docs/operate/monitor.html
    docs/SECURITY.html: docs/operate/security.html
    docs/reference/authentication.html: docs/operate/security.html
    docs/ACLS.html: docs/operate/acls.html
    docs/QUOTAS.html: docs/operate/acls.html
    docs/reference/access-control.html: docs/operate/acls.html
    docs/FAILURES.html: docs/operate/cluster-failures.html
    docs/runbooks/damaged-data.html: docs/operate/cluster-failures.html
    docs/runbooks/README.html: docs/operate/cluster-failures.html
    docs/runbooks/lost-majority.html: docs/operate/disasters.html
    docs/runbooks/restore-from-archive.html: docs/operate/disasters.html
    docs/runbooks/second-region.html: docs/operate/disasters.html
    docs/TROUBLESHOOTING.html: docs/operate/troubleshooting.html
    docs/PERFORMANCE.html: docs/reference/performance.html
    docs/reference/benchmarks.html: docs/reference/performance.html
    docs/TESTED.html: docs/reference/tested.html
    docs/PUBLISHED.html: docs/reference/tested.html
    docs/reference/README.html: docs/reference/glossary.html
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
      - docs/start/install.md
      - docs/start/tutorial.md
      - docs/start/how-it-works.md
      - docs/start/guarantees.md
      - docs/start/tools.md
      - Examples: examples/README.md
  - Use the log:
      - docs/use/records.md
      - docs/use/groups.md
      - docs/use/transactions.md
      - docs/use/retention.md
      - docs/use/queues.md
      - docs/use/runs.md
      - docs/use/ray-data.md
      - docs/use/tables.md
      - docs/use/serve.md
      - docs/use/recipes.md
  - Process streams:
      - docs/process/basics.md
      - docs/process/failures.md
      - docs/process/state.md
      - docs/process/windows.md
      - docs/process/joins.md
      - docs/process/deployments.md
  - Coming from Kafka:
      - docs/kafka/mirror.md
      - docs/kafka/clients.md
      - docs/kafka/migrate.md
  - Operate:
      - docs/operate/machines.md
      - docs/operate/ray-up.md
      - docs/operate/kubernetes.md
      - docs/operate/kubernetes-platform.md
      - docs/operate/sizing.md
      - docs/operate/scale.md
      - docs/operate/upgrade.md
      - docs/operate/archive.md
      - docs/operate/restore.md
      - docs/operate/monitor.md
      - docs/operate/security.md
      - docs/operate/acls.md
      - docs/operate/cluster-failures.md
      - docs/operate/disasters.md
      - docs/operate/troubleshooting.md
  - Reference:
      - docs/reference/performance.md
      - docs/reference/tested.md
      - docs/reference/glossary.md
      - Changelog: CHANGELOG.md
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
          - docs/reference/kafka.md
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
