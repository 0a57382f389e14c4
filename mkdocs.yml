site_name: raftkv
site_description: A replicated, linearizable key-value store that speaks the Redis protocol
site_dir: build/site
strict: true
use_directory_urls: false  # links work when the site is opened from disk

theme:
  name: readthedocs
  highlightjs: false  # the theme would load it from a CDN

validation:  # strict mode turns each warning into a failure
  omitted_files: warn
  not_found: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Quick start: quick-start.md
  - Guarantees: guarantees.md
  - Benchmarks: benchmarks.md
  - Guides:
      - guides/python-client.md
      - guides/embedded.md
      - guides/redis-clients.md
      - guides/command-line.md
      - guides/http-api.md
      - guides/grpc.md
      - guides/console.md
      - guides/hash-field-ttls.md
      - guides/json.md
      - guides/time-series.md
      - guides/probabilistic.md
      - guides/search.md
      - guides/search-indexes.md
      - guides/vectors.md
      - guides/streams.md
      - guides/scripts.md
      - guides/pubsub.md
      - guides/watch.md
      - guides/history.md
      - guides/branches.md
      - guides/hooks.md
      - guides/schemas.md
      - guides/plugins.md
      - guides/eviction.md
      - guides/eventual.md
      - guides/analytics.md
      - guides/chaos.md
      - guides/toxiproxy.md
  - Operations:
      - operations/checklist.md
      - operations/capacity.md
      - operations/index-cache.md
      - operations/tiering.md
      - operations/security.md
      - operations/tls.md
      - operations/cluster.md
      - operations/autopilot.md
      - operations/zones.md
      - operations/sharding.md
      - operations/upgrades.md
      - operations/backup.md
      - operations/monitoring.md
      - operations/arm.md
      - operations/docker.md
      - operations/kubernetes.md
      - operations/operator.md
      - operations/inspect.md
  - Runbooks:
      - runbooks/quorum-loss.md
      - runbooks/repair.md
      - runbooks/disk.md
      - runbooks/failed-apply.md
  - Migration:
      - migration/redis.md
      - migration/other-stores.md
  - Reference:
      - reference/commands.md
      - reference/compatibility.md
      - reference/feature-support.md
      - reference/limits.md
      - reference/operating-systems.md
      - reference/data-types.md
      - reference/search.md
      - reference/search-indexes.md
      - reference/search-queries.md
      - reference/search-scoring.md
      - reference/search-vectors.md
      - reference/search-aggregation.md
      - reference/scripts-and-extensions.md
      - reference/eventual.md
      - reference/sharding.md
      - reference/interfaces.md
      - reference/chaos.md
      - reference/anomalies.md
      - reference/migration.md
      - reference/versions.md
      - reference/configuration.md
      - reference/metrics.md
      - reference/consensus.md
      - reference/python-client.md
  - Internals:
      - internals/architecture.md
      - internals/consensus.md
      - internals/storage.md
      - internals/sharding.md
      - internals/transactions.md
      - internals/eventual.md
      - internals/formats.md
      - internals/performance.md
