{{- /* Helm removes a value that is set to null, so `fleet` may be missing. */}}
{{- $fleet := .Values.fleet | default dict }}
{{- $folder := include "postrider.membersFolder" . }}
{{- if and (or $fleet.members $fleet.secretName) (not $folder) }}
{{- fail "the relay would not read the members; set folder = \"/run/postrider/members\" under [fleet] in config" }}
{{- end }}
{{- $isFleet := regexMatch "(?m)^\\s*(\\[\\s*fleet\\s*\\]|fleet\\.)" .Values.config }}
{{- $hasControl := or (regexMatch "(?m)^[\\s\\[]*(fleet\\.)?control\\b" .Values.config) (contains "POSTRIDER_FLEET__CONTROL__" (toJson .Values.env)) }}
{{- if and $isFleet (gt (int .Values.replicas) 1) (not $hasControl) }}
{{- fail "every relay would serve every member; add [fleet.control] to config, or set replicas to 1" }}
{{- end }}
{{- if $folder -}}
# Not part of the pods' checksum, so a change of members restarts nothing.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "postrider.name" . }}-members
  labels:
    {{- include "postrider.labels" . | nindent 4 }}
data:
  {{- range $name, $text := $fleet.members }}
  {{- if not (regexMatch "^[A-Za-z0-9_-]{1,64}$" $name) }}
  {{- fail (printf "fleet.members has the name %q; use 1 to 64 letters, digits, - and _" $name) }}
  {{- end }}
  {{- if and $text (not (kindIs "string" $text)) }}
  {{- fail (printf "fleet.members.%s is not text; write the member's file as TOML after a |, like config" $name) }}
  {{- end }}
  {{- /* In Helm, null removes a key. */}}
  {{- if not (kindIs "invalid" $text) }}
  {{ printf "%s.toml" $name | quote }}: {{ $text | default "" | toJson }}
  {{- end }}
  {{- end }}
{{- end }}
