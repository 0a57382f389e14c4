{{- define "raftkv.labels" -}}
app.kubernetes.io/name: raftkv
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "raftkv.secret" -}}
{{ .Values.secret.name | default .Release.Name }}
{{- end }}

{{- /* What the others and clients call a pod. Kubernetes puts in the namespace. */ -}}
{{- define "raftkv.domain" -}}
{{ include "raftkv.name" . }}-nodes.$(POD_NAMESPACE).svc
{{- end }}

{{- /* Not empty if probes and scrapes need TLS. YAML makes true of a yes without quotes. */ -}}
{{- define "raftkv.https" -}}
{{ if eq (include "raftkv.tlsMode" (list .Values "http")) "yes" }}yes{{ end }}
{{- end }}

{{- /* Not empty if the console is on. After helm upgrade --reuse-values, the value may be missing. */ -}}
{{- define "raftkv.console" -}}
{{ if (.Values.console).enabled }}yes{{ end }}
{{- end }}

{{- define "raftkv.proxy" -}}
{{ if (.Values.proxy).enabled }}yes{{ end }}
{{- end }}

{{- /* Each shard is rendered like a release of its own, as JSON. Shard 0 keeps the names of an unsharded cluster. */ -}}
{{- define "raftkv.releases" -}}
{{- $count := int (.Values.shards | default 1) }}
{{- if lt $count 1 }}{{ fail "shards must be a number, 1 or more" }}{{ end }}
{{- $releases := list }}
{{- range $shard := until $count }}
{{- $name := ternary $.Release.Name (printf "%s-s%d" $.Release.Name $shard) (eq $shard 0) }}
{{- $releases = append $releases (dict "Name" $name "Namespace" $.Release.Namespace) }}
{{- end }}
{{- toJson $releases }}
{{- end }}

{{- define "raftkv.founders" -}}
{{- $founders := list }}
{{- range $place := until (int .Values.founders) }}
{{- $pod := printf "%s-%d" (include "raftkv.name" $) $place }}
{{- $founders = append $founders (printf "%s=%s.%s:17379" $pod $pod (include "raftkv.domain" $)) }}
{{- end }}
{{- join "," $founders }}
{{- end }}

{{- /* The name of the objects. A pod's name is its node id, which has at most 32 characters and no dot. */ -}}
{{- define "raftkv.name" -}}
{{- $name := .Release.Name }}
{{- if or (gt (len $name) 30) (contains "." $name) }}
{{- printf "%s-%s" (replace "." "-" $name | trunc 22 | trimSuffix "-") (sha256sum $name | trunc 6) }}
{{- else }}{{ $name }}{{ end }}
{{- end }}

{{- /* A cluster id has at most 64 characters. */ -}}
{{- define "raftkv.clusterId" -}}
{{- $name := include "raftkv.name" . }}
{{- if gt (add (len .Release.Namespace) (len $name)) 63 }}{{ sha256sum .Release.Namespace | trunc 16 }}
{{- else }}$(POD_NAMESPACE){{ end }}.{{ $name }}
{{- end }}

{{- /* A value as the node reads it. Helm makes floats of numbers, and booleans of yes and no. */ -}}
{{- define "raftkv.text" -}}
{{- $parts := list }}
{{- if kindIs "bool" . }}{{ ternary "yes" "no" . }}
{{- else if kindIs "float64" . }}{{ if eq (floor .) . }}{{ printf "%.0f" . }}{{ else }}{{ . }}{{ end }}
{{- else if kindIs "slice" . }}
{{- range . }}{{ $parts = append $parts (include "raftkv.text" .) }}{{ end }}{{ join "," $parts }}
{{- else if kindIs "map" . }}
{{- range $key, $one := . }}{{ $parts = append $parts (printf "%s=%s" $key (include "raftkv.text" $one)) }}{{ end }}
{{- join "," $parts }}
{{- else }}{{ . }}{{ end }}
{{- end }}

{{- /* A secret, quoted. One whose spelling YAML has lost is refused. */ -}}
{{- define "raftkv.password" -}}
{{- $text := include "raftkv.text" . }}
{{- if not (or (kindIs "string" .) (kindIs "int64" .) (regexMatch "^[0-9]{1,15}$" $text)) }}
{{- fail "a password or secret is not text: put it in quotes, or use --set-string" }}
{{- end }}{{ quote $text }}
{{- end }}

{{- define "raftkv.image" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion | include "raftkv.text" }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- /* Takes the values and "clients", "peers" or "http", and gives yes, optional or no. */ -}}
{{- define "raftkv.tlsMode" -}}
{{- $tls := (first .).tls }}
{{- if $tls.secretName }}{{ get $tls (last .) | toString | replace "true" "yes" | replace "false" "no" }}{{ else }}no{{ end }}
{{- end }}

{{- /* The variables with which the CLI uses TLS. */ -}}
{{- define "raftkv.cliTls" -}}
- {name: RAFTKVCLI_CACERT, value: /etc/raftkv-tls/ca.crt}
- {name: RAFTKVCLI_CERT, value: /etc/raftkv-tls/tls.crt}
- {name: RAFTKVCLI_KEY, value: /etc/raftkv-tls/tls.key}
{{- end }}

{{- /* The settings, with underscores in their names, as JSON. */ -}}
{{- define "raftkv.settings" -}}
{{- $settings := dict }}
{{- range $name, $value := .Values.settings }}{{ $_ := set $settings (replace "-" "_" $name) $value }}{{ end }}
{{- toJson $settings }}
{{- end }}

{{- /* Not empty if the chart sets autopilot's members, which needs cluster version 10. */ -}}
{{- define "raftkv.autopilot" -}}
{{- $version := get (include "raftkv.settings" . | fromJson) "max_cluster_version" | default 10 | int }}
{{- if and (ne (toString (.Values.autopilot).enabled) "false") (ge $version 10) }}yes{{ end }}
{{- end }}

{{- /* What matters of the shard's installed StatefulSet, as JSON. Empty before the installation and in helm template. */ -}}
{{- define "raftkv.installed" -}}
{{- $found := dict }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "raftkv.name" .) }}
{{- $env := dict }}
{{- range (first .spec.template.spec.containers).env }}{{ $_ := set $env .name (.value | default "") }}{{ end }}
{{- $size := (first .spec.volumeClaimTemplates).spec.resources.requests.storage }}
{{- $found = dict "env" $env "size" $size "ready" (.status.readyReplicas | default 0) }}
{{- end }}
{{- toJson $found }}
{{- end }}

{{- /* The values of a secret's .extra key, one per line. */ -}}
{{- define "raftkv.extra" -}}
{{- $lines := list }}
{{- range . }}{{ $lines = append $lines (printf "[%s]" (include "raftkv.password" .) | fromYamlArray | first) }}{{ end }}
{{- join "\n" $lines | quote }}
{{- end }}
