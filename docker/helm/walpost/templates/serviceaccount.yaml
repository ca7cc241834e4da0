{{- if not .Values.serviceAccount.name }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "walpost.serviceAccount" . }}
  labels: {{- include "walpost.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
{{- else if .Values.serviceAccount.annotations }}
{{- fail "serviceAccount.annotations are for the account that the chart makes: annotate your own account yourself, or remove serviceAccount.name" }}
{{- end }}
