{{- range $release := include "raftkv.releases" . | fromJsonArray }}
{{- with dict "Release" $release "Values" $.Values "Chart" $.Chart }}
---
# For clients: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftkv.name" . }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "raftkv.labels" . | nindent 4 }}
  ports:
    - {name: redis, port: 7379, targetPort: redis}
    {{- if .Values.api.enabled }}
    - {name: api, port: 9379, targetPort: api}
    {{- end }}
    {{- if include "raftkv.proxy" . }}
    - {name: proxy, port: 10379, targetPort: proxy}
    {{- end }}
---
# A name for each node. The others need it before the node is ready, because only together they become so.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftkv.name" . }}-nodes
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "raftkv.labels" . | nindent 4 }}
  ports:
    - {name: redis, port: 7379, targetPort: redis}
    - {name: peers, port: 17379, targetPort: peers}
    - {name: http, port: 8379, targetPort: http}
---
# The pods that are ready and not terminating. If there are none, a stopping pod does not wait for its restart permit.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftkv.name" . }}-ready
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "raftkv.labels" . | nindent 4 }}
  ports:
    - {name: redis, port: 7379, targetPort: redis}
{{- end }}
{{- end }}
---
# For clients of eventual databases: every pod, because none is ready without a leader (docs/operations/kubernetes.md).
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raftkv.name" . }}-eventual
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector: {{- include "raftkv.labels" . | nindent 4 }}
  ports:
    - {name: redis, port: 7379, targetPort: redis}
