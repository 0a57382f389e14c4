{{- define "raftkv.labels" -}}
app.kubernetes.io/name: raftkv
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "raftkv.secret" -}}
{{ .Values.secret.name | default .Release.Name }}
{{- end }}

{{- /* What the others and clients call a pod. Kubernetes puts in the namespace. */ -}}
{{- define "raftkv.domain" -}}
{{ .Release.Name }}-nodes.$(POD_NAMESPACE).svc
{{- end }}

{{- /* Not empty if probes and scrapes need TLS. YAML makes true of a yes without quotes. */ -}}
{{- define "raftkv.https" -}}
{{ if and .Values.tls.secretName (has (toString .Values.tls.http) (list "yes" "true")) }}yes{{ end }}
{{- end }}

{{- define "raftkv.founders" -}}
{{- $founders := list }}
{{- range $place := until (int .Values.founders) }}
{{- $pod := printf "%s-%d" $.Release.Name $place }}
{{- $founders = append $founders (printf "%s=%s.%s:17379" $pod $pod (include "raftkv.domain" $)) }}
{{- end }}
{{- join "," $founders }}
{{- end }}
