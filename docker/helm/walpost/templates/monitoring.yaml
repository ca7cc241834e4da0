{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "walpost.prefix" . }}
  labels:
    {{- include "walpost.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The rules need one job for each slot and each consumer.
  jobLabel: walpost/job
  selector:
    matchLabels: {{- include "walpost.labels" . | nindent 6 }}
    matchExpressions:
      - {key: walpost/job, operator: Exists}
  podMetricsEndpoints:
    - {port: http, path: /metrics, interval: {{ quote .Values.podMonitor.interval }}}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "walpost.prefix" . }}
  labels:
    {{- include "walpost.labels" . | nindent 4 }}
    {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- .Files.Get "files/walpost.rules.yml" | nindent 2 }}
{{- end }}
