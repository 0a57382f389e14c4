# Pods. To change it on a running cluster, add or remove the member too: docs/kubernetes.md.
replicas: 3
# So many of them begin the cluster, as its first members. Never change it afterwards.
founders: 3

image:
  repository: raftkv
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The password of clients, and the secret that nodes prove to each other: in a Secret that is there already, with the
# keys password and peer-secret; or given here, and the chart makes one.
secret:
  name: ""
  password: ""
  peerSecret: ""

# TLS, with a Secret that has tls.crt, tls.key and ca.crt, as cert-manager makes them: docs/tls.md.
tls:
  secretName: ""
  # Each of these is "yes", "optional" or "no".
  clients: "yes"
  peers: "yes"
  http: "no"

# Settings of docs/configuration.md by their names: {fsync: everysec, maxclients: 500}
settings: {}

# Data over HTTP (docs/http.md), at port 9379 of the Service. hosts: names that it is called by beside the Service's own.
api:
  enabled: false
  hosts: []

storage:
  size: 10Gi
  # Empty: the cluster's default. Local SSDs make writes quick.
  className: ""

# All data is in memory, and while a snapshot is written what changes is there twice. A limit on the processor would
# pause nodes, which looks like their death to the others.
resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 2Gi}

# Whether two pods may share a machine when there is no other: preferred (they may) or required (they wait).
antiAffinity: preferred
nodeSelector: {}
tolerations: []

service:
  type: ClusterIP
  annotations: {}
