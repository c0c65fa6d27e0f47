{{- define "postrider.name" -}}
{{- $name := ternary .Release.Name (printf "%s-postrider" .Release.Name) (contains "postrider" .Release.Name) -}}
{{- $name | trunc 63 | trimSuffix "-" -}}
{{- end }}

{{- define "postrider.selector" -}}
app.kubernetes.io/name: postrider
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "postrider.labels" -}}
{{ include "postrider.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{- define "postrider.metadata" -}}
name: {{ include "postrider.name" . }}
labels:
  {{- include "postrider.labels" . | nindent 2 }}
{{- end }}

{{- /* The folder of a fleet's members, if the configuration reads it. */}}
{{- define "postrider.membersFolder" -}}
{{- if regexMatch "(?m)^[^#\\n]*/run/postrider/members" .Values.config }}/run/postrider/members{{ end }}
{{- end }}
