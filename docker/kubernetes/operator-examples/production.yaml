# Two shards of five members over zones, with TLS and scheduled backups, and one backup on request.
apiVersion: raftkv.io/v1alpha1
kind: RaftkvCluster
metadata:
  name: shop
spec:
  image: raftkv:0.3.0
  secretName: shop
  replicas: 5
  shards: 2
  antiAffinity: required
  zones: {enabled: true, preferred: [eu-1a]}
  storage: {size: 100Gi, className: local-ssd}
  resources:
    requests: {cpu: "2", memory: 8Gi}
    limits: {memory: 8Gi}
  settings: {maxmemory_policy: tier}
  tls: {secretName: shop-tls}
  backup:
    to: s3://backups/shop
    credentialsSecret: s3
    intervalSeconds: 21600
    keep: 28
---
apiVersion: raftkv.io/v1alpha1
kind: RaftkvBackup
metadata:
  name: before-upgrade
spec:
  cluster: shop
