{{- /* No hook: an `init` that ends with 4 during an incident must not block the upgrade that repairs it. */}}
{{- range include "walpost.entries" . | fromJson }}
{{- if .init }}
{{- $pod := include "walpost.pod" (dict "root" $ "entry" .) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so each change makes another one.
  name: {{ .fullname }}-init-{{ list $pod (omit . "replicas" "audit") | toJson | sha256sum | trunc 8 }}
  labels: {{- include "walpost.labels" $ | nindent 4 }}
spec:
  backoffLimit: 6
  template:
    metadata:
      labels:
        {{- include "walpost.labels" $ | nindent 8 }}
        app.kubernetes.io/component: init
        {{- with .podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations: {{ toJson .podAnnotations }}
    spec:
      restartPolicy: Never
      {{- $pod | nindent 6 }}
          args: [init{{ if and .createTable (eq .role "publisher") }}, --create-table{{ end }}]
{{- end }}
{{- end }}
