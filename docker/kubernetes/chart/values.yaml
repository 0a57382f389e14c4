# Number of pods of each shard. An upgrade adds or removes the members: see docs/operations/kubernetes.md.
replicas: 3
# Number of pods that bootstrap the cluster as its initial members; all must start. Never change it afterwards.
founders: 3
# Number of shards, each a StatefulSet. Raising it adds shards and moves data to them. Before lowering it, remove the
# highest shards with `raftkv shards remove`: see docs/operations/sharding.md.
shards: 1

# Keeps the members equal to the pods, and readmits a pod that lost its volume. Members outside the release are removed.
autopilot:
  enabled: true

rollout:
  # If not 0, only this many shards get changed pods, so that shards can be upgraded one after the other.
  shards: 0
  # How long a stopping pod may wait for its restart permit and shut down. Deleting a namespace can take half as long.
  gracePeriodSeconds: 300

# Port 10379 of the Service, on which Redis applications see one standalone Redis, sharded or not.
proxy:
  enabled: true

image:
  repository: raftkv
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The client password and the peer secret. Either name an existing Secret with the keys password and peer-secret, or
# set the values here and the chart creates the Secret.
secret:
  name: ""
  password: ""
  peerSecret: ""
  # Values that are also accepted, during a rotation. In an existing Secret, the keys password.extra and peer-secret.extra.
  extraPasswords: []
  extraPeerSecrets: []

# Scheduled backups: see docs/operations/backup.md.
backup:
  # s3://bucket/prefix
  to: ""
  # A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and, if needed, AWS_ENDPOINT_URL and AWS_REGION.
  secretName: ""
  # 0: the defaults of the settings backup_interval_s and backup_keep.
  intervalSeconds: 0
  keep: 0
  # The age public keys to encrypt for.
  recipients: []
  # Also archive the log there, for restores to a point in time.
  archive: false

# Enables TLS with a Secret that has tls.crt, tls.key and ca.crt, as created by cert-manager: see docs/operations/tls.md.
tls:
  secretName: ""
  # Each of these is "yes", "optional" or "no".
  clients: "yes"
  peers: "yes"
  http: "no"

# Settings from docs/reference/configuration.md, by name: {fsync: everysec, maxclients: 500}
# With a memory limit, maxmemory is 40% of it in a new release. For data larger than memory: {maxmemory: 50%, maxmemory_policy: tier}
# After a restore or recovery, cluster_id is the new ID, or a list with that of each shard.
settings: {}

# The HTTP API (docs/guides/http-api.md), on port 9379 of the Service. hosts: accepted host names besides the Service's own.
api:
  enabled: false
  hosts: []

# The web console (docs/guides/console.md), at /console on port 9379. Without api.enabled it listens on each pod's
# loopback address, so only kubectl port-forward reaches it. With api.enabled, whoever reaches the API can open it.
console:
  enabled: false

storage:
  # The size of new claims is fixed at the installation. After a change, the upgrade prints how to expand the volumes.
  size: 10Gi
  # Empty: the cluster's default. Local SSDs give the fastest writes.
  className: ""

# Without tiering all data is in memory. Pages modified during a snapshot are held twice. There is no CPU limit, because
# throttling pauses a node, which its peers cannot tell from a crash. A busy node uses a whole core, so request one in production.
resources:
  requests: {cpu: 250m, memory: 1Gi}
  limits: {memory: 2Gi}

# preferred: pods share a machine if no other is available. required: they stay pending instead.
antiAffinity: preferred
nodeSelector: {}
tolerations: []

# enabled: spread each shard's pods evenly over the nodes' zones, and tell each pod its zone. A pod reads its own label
# topology.kubernetes.io/zone. Where Kubernetes does not copy that label from the node, list the pods: {raftkv-0: eu-1a}
# preferred: the zones in which the leaders should be, the best first.
zones:
  enabled: false
  pods: {}
  preferred: []

service:
  type: ClusterIP
  annotations: {}
