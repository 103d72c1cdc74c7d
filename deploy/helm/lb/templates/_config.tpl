{{/*
A value in TOML. Helm's toToml writes 8008 as 8008.0. A string of JSON is also one of TOML, so no
text can end its string and add a key.
*/}}
{{- define "lb.toml" -}}
{{- if kindIs "map" . -}}
  {{- $pairs := list -}}
  {{- range $key, $value := . -}}
    {{- $pairs = append $pairs (include "lb.pair" (list $key $value)) -}}
  {{- end -}}
  { {{ compact $pairs | join ", " }} }
{{- else if kindIs "slice" . -}}
  {{- $items := list -}}
  {{- range . }}{{ $items = append $items (include "lb.toml" .) }}{{ end -}}
  [{{ join ", " $items }}]
{{- else -}}
  {{- toRawJson . -}}
{{- end -}}
{{- end }}

{{/* `key = value`, or nothing for null. Arguments: the key and the value. */}}
{{- define "lb.pair" -}}
{{- if not (kindIs "invalid" (last .)) -}}
{{ regexMatch "^[A-Za-z0-9_-]+$" (first .) | ternary (first .) (toRawJson (first .)) }} = {{ include "lb.toml" (last .) }}
{{- end -}}
{{- end }}

{{/* The lines of a table. Arguments: the chart's keys, and the user's keys, which have priority. */}}
{{- define "lb.table" -}}
{{- range $key, $value := mergeOverwrite (first .) (deepCopy (last . | default dict)) }}
{{ include "lb.pair" (list $key $value) }}
{{- end }}
{{- end }}

{{/* The text of lb.toml. */}}
{{- define "lb.config" -}}
{{- if .Values.config -}}
  {{- if or .Values.service .Values.pool -}}
    {{- fail "`config` is a whole lb.toml, so `service` and `pool` have no effect; remove them" -}}
  {{- end -}}
  {{- .Values.config -}}
{{- else if and .Values.service (or .Values.system .Values.pool) -}}
  {{- include "lb.generatedConfig" . -}}
{{- else -}}
  {{- fail "set `system` and `service`, as in --set system=patroni,service=db; or give a whole lb.toml with --set-file config=lb.toml" -}}
{{- end -}}
{{- end }}

{{- define "lb.generatedConfig" -}}
{{- $onNodes := eq .Values.kind "DaemonSet" -}}
{{- $source := dict "service" .Values.service "namespace" (.Values.namespace | default .Release.Namespace) -}}
{{- $pool := dict "kubernetes" $source -}}
{{- with .Values.system }}{{ $_ := set $pool "system" . }}{{ end -}}
{{- $login := dict -}}
{{- with .Values.login.user }}{{ $_ := set $login "user" . }}{{ end -}}
{{- if .Values.login.secret }}{{ $_ := set $login "password_file" "/etc/lb-login/password" }}{{ end -}}
{{- with $login }}{{ $_ := set $pool "login" . }}{{ end -}}
{{ ternary `cgroup = "/"` `hook = "none"` $onNodes }}

[web]
listen = "{{ ternary "${env:POD_IP}" "0.0.0.0" $onNodes }}:{{ int .Values.webPort }}"

[pool.{{ .Values.service }}]
{{- include "lb.table" (list $pool .Values.pool) }}
{{- range $name, $service := .Values.services }}
{{- if $service }}
{{- $listen := printf "*:%d" (int $service.targetPort) }}
{{- if $onNodes }}
  {{- $listen = printf "%v:%s" $service.address (include "lb.port" (list $ $service)) }}
{{- end }}
{{- $keys := dict "listen" $listen "pool" $.Values.service }}
{{- if $service.tlsSecret }}
  {{- $tls := dict "certificate" (printf "/etc/lb-tls/%s/tls.crt" $name) "key" (printf "/etc/lb-tls/%s/tls.key" $name) }}
  {{- $keys = merge $keys (dict "mode" "http" "tls" $tls) }}
{{- end }}

[service.{{ $name }}]
{{- include "lb.table" (list $keys $service.settings) }}
{{- end }}
{{- end }}
{{ end }}
