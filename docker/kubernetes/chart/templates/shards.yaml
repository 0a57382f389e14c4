{{- $others := include "raftkv.releases" . | fromJsonArray | rest }}
{{- if $others }}
# Adds the shards that are new, and ends when their slots have moved. Repeating it changes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "raftkv.name" . }}-shards-{{ .Release.Revision }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  backoffLimit: 20
  template:
    metadata:
      # Not the nodes' labels, or the Services would send clients here.
      labels: {app.kubernetes.io/name: raftkv-shards, app.kubernetes.io/instance: {{ quote .Release.Name }}}
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $tls := and .Values.tls.secretName (not (has (toString .Values.tls.clients) (list "no" "false"))) }}
      containers:
        - name: shards
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion | include "raftkv.text" }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - shards
            - add
            - --timeout=300
            - --address={{ include "raftkv.name" . }}-0.{{ include "raftkv.domain" . }}:7379
            {{- range $others }}
            {{- $shard := dict "Release" . }}
            - {{ include "raftkv.name" $shard }}-0.{{ include "raftkv.domain" $shard }}:7379
            {{- end }}
          env:
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: REDISCLI_AUTH, valueFrom: {secretKeyRef: {name: {{ include "raftkv.secret" . | quote }}, key: password}}}
            {{- if $tls }}
            - {name: RAFTKVCLI_CACERT, value: /etc/raftkv-tls/ca.crt}
            - {name: RAFTKVCLI_CERT, value: /etc/raftkv-tls/tls.crt}
            - {name: RAFTKVCLI_KEY, value: /etc/raftkv-tls/tls.key}
            {{- end }}
          resources:
            requests: {cpu: 50m, memory: 96Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      {{- if $tls }}
          volumeMounts:
            - {name: tls, mountPath: /etc/raftkv-tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: {{ quote .Values.tls.secretName }}, defaultMode: 0440}
      {{- end }}
{{- end }}
