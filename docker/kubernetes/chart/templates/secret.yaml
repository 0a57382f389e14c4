{{- if not .Values.secret.name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "raftkv.secret" . }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
stringData:
  password: {{ required "set secret.password and secret.peerSecret, or secret.name to a Secret with the keys password and peer-secret" .Values.secret.password | include "raftkv.password" }}
  peer-secret: {{ required "secret.peerSecret is missing: any long random text, which only the nodes know" .Values.secret.peerSecret | include "raftkv.password" }}
  # Also when empty, because an upgrade cannot remove a key that it wrote as stringData.
  password.extra: {{ include "raftkv.extra" .Values.secret.extraPasswords }}
  peer-secret.extra: {{ include "raftkv.extra" .Values.secret.extraPeerSecrets }}
{{- end }}
