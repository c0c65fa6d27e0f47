{{- if .Values.metrics.serviceMonitor.enabled }}
{{- if not (or .Values.metrics.tokenKey .Values.metrics.public) }}
{{- fail "the relay would refuse every scrape; set metrics.tokenKey or metrics.public" }}
{{- end }}
{{- if and .Values.networkPolicy.enabled (not .Values.networkPolicy.ingressFrom) }}
{{- fail "the NetworkPolicy would block every scrape; name Prometheus in networkPolicy.ingressFrom" }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "postrider.metadata" . | nindent 2 }}
    {{- with .Values.metrics.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "postrider.selector" . | nindent 6 }}
  endpoints:
    - port: admin
      path: /metrics
      interval: {{ .Values.metrics.serviceMonitor.interval }}
      # The alerts take one job for one outbox. The Service's name alone repeats across namespaces.
      relabelings:
        - sourceLabels: [namespace, service]
          separator: /
          targetLabel: job
      {{- with .Values.metrics.tokenKey }}
      authorization:
        credentials:
          name: {{ $.Values.secretName | quote }}
          key: {{ . | quote }}
      {{- end }}
{{- end }}
