{{- if .Values.audit.enabled }}
{{- range include "walpost.entries" . | fromJson }}
{{- /* `walpost audit` refuses RabbitMQ. */}}
{{- $hasRabbitMq := or (regexMatch `(?m)^\s*(\[\s*rabbitmq\s*\]|rabbitmq\s*[.=])` .config) (contains "WALPOST_RABBITMQ__" (toJson .env)) }}
{{- if and (eq .role "publisher") (dig "audit" true .) (not $hasRabbitMq) }}
{{- /* The name of a CronJob has 52 characters at most. */}}
{{- if gt (len .fullname) 46 }}
  {{- fail (printf "%s is longer than 46 characters, so its audit can have no CronJob: shorten the release's name or the entry's" .fullname) }}
{{- end }}
{{- $_ := set . "resources" $.Values.audit.resources }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .fullname }}-audit
  labels: {{- include "walpost.labels" $ | nindent 4 }}
spec:
  schedule: {{ quote $.Values.audit.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # Another attempt would find the same fault.
      backoffLimit: 0
      activeDeadlineSeconds: {{ int $.Values.audit.activeDeadlineSeconds }}
      template:
        metadata:
          labels:
            {{- include "walpost.labels" $ | nindent 12 }}
            app.kubernetes.io/component: audit
            {{- with .podLabels }}{{ toYaml . | nindent 12 }}{{ end }}
          annotations: {{ toJson .podAnnotations }}
        spec:
          restartPolicy: Never
          {{- include "walpost.pod" (dict "root" $ "entry" .) | nindent 10 }}
              args: {{ prepend $.Values.audit.args "audit" | toJson }}
{{- end }}
{{- end }}
{{- end }}
