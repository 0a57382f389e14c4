# A new cluster with the data that the one in production.yaml had at noon.
apiVersion: raftkv.io/v1alpha1
kind: RaftkvCluster
metadata:
  name: shop-noon
spec:
  image: raftkv:0.3.0
  secretName: shop
  shards: 2
  storage: {size: 100Gi}
  restore:
    source: s3://backups/shop
    toTime: "2026-11-21T12:00:00Z"
    credentialsSecret: s3
