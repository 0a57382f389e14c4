{{- /* The pod template of a Job. Takes the Job's kind, its Command and Args, and the chart's Root. */ -}}
{{- define "raftkv.jobPod" -}}
{{- with .Root -}}
{{- $tls := include "raftkv.tlsMode" (list .Values "clients") -}}
template:
  metadata:
    # Not the nodes' labels, or the Services would send clients here.
    labels: {app.kubernetes.io/name: raftkv-{{ $.Job }}, app.kubernetes.io/instance: {{ quote .Release.Name }}}
  spec:
    restartPolicy: {{ eq $.Job "prepare" | ternary "Never" "OnFailure" }}
    automountServiceAccountToken: false
    enableServiceLinks: false
    terminationGracePeriodSeconds: 1
    securityContext:
      runAsNonRoot: true
      runAsUser: 10001
      runAsGroup: 10001
      fsGroup: 10001
      seccompProfile: {type: RuntimeDefault}
    {{- with .Values.nodeSelector }}
    nodeSelector: {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- with .Values.tolerations }}
    tolerations: {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- with .Values.imagePullSecrets }}
    imagePullSecrets: {{- toYaml . | nindent 6 }}
    {{- end }}
    containers:
      - name: {{ $.Job }}
        {{- include "raftkv.image" . | nindent 8 }}
        command: {{ toJson $.Command }}
        args: {{ toJson $.Args }}
        env:
          - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          - {name: RAFTKV_TLS_CLIENTS, value: {{ quote $tls }}}
          {{- if eq $tls "yes" }}
          {{- include "raftkv.cliTls" . | nindent 10 }}
          {{- end }}
        resources:
          requests: {cpu: 50m, memory: 96Mi}
          limits: {memory: 256Mi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts:
          - {name: secret, mountPath: /etc/raftkv, readOnly: true}
          {{- if ne $tls "no" }}
          - {name: tls, mountPath: /etc/raftkv-tls, readOnly: true}
          {{- end }}
    volumes:
      # Optional, because a hook runs before the upgrade creates the Secret.
      - name: secret
        secret: {secretName: {{ include "raftkv.secret" . | quote }}, defaultMode: 0440, optional: true}
      {{- if ne $tls "no" }}
      - name: tls
        secret: {secretName: {{ quote .Values.tls.secretName }}, defaultMode: 0440}
      {{- end }}
{{- end }}
{{- end }}
