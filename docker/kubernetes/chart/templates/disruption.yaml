{{- range $release := include "raftkv.releases" . | fromJsonArray }}
{{- with dict "Release" $release "Values" $.Values "Chart" $.Chart }}
---
# Machines are drained one by one: the next when the node is ready again elsewhere.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "raftkv.name" . }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "raftkv.labels" . | nindent 6 }}
{{- end }}
{{- end }}
