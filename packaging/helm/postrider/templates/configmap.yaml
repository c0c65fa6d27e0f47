{{- /* Helm removes a value that is set to null, so `console` and `ipv6` may be missing. */}}
{{- $console := .Values.console | default dict }}
{{- if and (or .Values.metrics.tokenKey $console.tokenKey) (not .Values.secretName) }}
{{- fail "a tokenKey names a key of a Secret; set secretName" }}
{{- end }}
{{- if and $console.tokenKey (eq (toString $console.tokenKey) (toString .Values.metrics.tokenKey)) }}
{{- fail "console.tokenKey is the same as metrics.tokenKey; use a different token for each" }}
{{- end }}
{{- /* The chart's settings go below the heading [admin], which config may have already. */}}
{{- $heading := "(?m)^[ \\t]*\\[[ \\t]*admin[ \\t]*\\].*" }}
{{- $parts := append (regexSplit $heading .Values.config 2) "" }}
{{- $own := first (regexSplit "(?m)^\\s*\\[" (index $parts 1) 2) }}
{{- $admin := dict "listen" (ternary "0.0.0.0:9180" "[::]:9180" (not .Values.ipv6)) }}
{{- with .Values.metrics.tokenKey }}
{{- $admin = merge $admin (dict "viewer_token" (print "file:/run/secrets/postrider/" .) "allow_plain" true) }}
{{- end }}
{{- with $console.tokenKey }}
{{- $admin = merge $admin (dict "operator_token" (print "file:/run/secrets/postrider/" .) "allow_plain" true "local_console" true) }}
{{- end }}
{{- if regexMatch "(?m)^\\s*\\w+_token\\s*=" $own }}
{{- $admin = set $admin "allow_plain" true }}
{{- end }}
{{- if .Values.metrics.public }}
{{- $admin = set $admin "public_metrics" true }}
{{- end }}
{{- range append (keys $admin | sortAlpha) "certificate_file" }}
{{- if regexMatch (printf "(?m)^\\s*%s\\s*=" .) $own }}
{{- fail (printf "the chart decides %s; remove it from the [admin] section of config" .) }}
{{- end }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "postrider.metadata" . | nindent 2 }}
data:
  postrider.toml: |
    {{- printf "%s\n\n[admin]\n%s%s" (first $parts | trim) (toToml $admin | trim) (index $parts 1) | trim | nindent 4 }}
