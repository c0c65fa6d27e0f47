{{- if regexMatch "(?m)^\\s*\\[admin\\]" .Values.config }}
{{- fail "config has an [admin] section, which the chart writes; remove it and set metrics instead" }}
{{- end }}
{{- if and .Values.metrics.tokenKey (not .Values.secretName) }}
{{- fail "metrics.tokenKey names a key of a Secret; set secretName" }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "postrider.metadata" . | nindent 2 }}
data:
  postrider.toml: |
    {{- .Values.config | trim | nindent 4 }}

    [admin]
    listen = "0.0.0.0:9180"
    {{- with .Values.metrics.tokenKey }}
    viewer_token = "file:/run/secrets/postrider/{{ . }}"
    allow_plain = true
    {{- end }}
    {{- if .Values.metrics.public }}
    public_metrics = true
    {{- end }}
