{{- range include "walpost.entries" . | fromJson }}
{{- $selector := printf "%s\nwalpost/job: %s" (include "walpost.labels" $) .fullname }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .fullname }}
  labels: {{- $selector | nindent 4 }}
data:
  walpost.toml: {{ toJson .config }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .fullname }}
  labels: {{- $selector | nindent 4 }}
spec:
  replicas: {{ int .replicas }}
  # An old pod goes only when a new one has reached PostgreSQL and Kafka.
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $selector | nindent 8 }}
        app.kubernetes.io/component: {{ .role }}
        {{- with .podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        # walpost reads its configuration at the start.
        walpost/config: {{ sha256sum .config | quote }}
        {{- with .podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- $selector | nindent 20 }}
      {{- include "walpost.pod" (dict "root" $ "entry" .) | nindent 6 }}
          args: [{{ eq .role "publisher" | ternary "run" "consume" }}]
          ports:
            - {name: http, containerPort: 9464}
          livenessProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: {{ eq .role "publisher" | ternary "/ready?standby=ok" "/ready" | quote }}, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .fullname }}
  labels: {{- $selector | nindent 4 }}
spec:
  clusterIP: None
  # Status and dead letters are needed most while it is not ready.
  publishNotReadyAddresses: true
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: http, port: 9464, targetPort: http}
{{- if gt (int .replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .fullname }}
  labels: {{- $selector | nindent 4 }}
spec:
  minAvailable: 1
  # An outage of Kafka makes every pod not ready, and must not block the draining of nodes.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- $selector | nindent 6 }}
{{- end }}
{{- end }}
