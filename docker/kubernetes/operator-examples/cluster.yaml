# Three members. The Secret has the keys password and peer-secret.
apiVersion: raftkv.io/v1alpha1
kind: RaftkvCluster
metadata:
  name: raftkv
spec:
  image: raftkv:0.3.0
  secretName: raftkv
