{{/* What all names begin with. The alert rules look for jobs whose names begin with "walpost". */}}
{{- define "walpost.prefix" -}}
{{- if hasPrefix "walpost" .Release.Name }}{{ .Release.Name }}{{ else }}walpost-{{ .Release.Name }}{{ end }}
{{- end }}

{{- define "walpost.labels" -}}
app.kubernetes.io/name: walpost
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "walpost.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (include "walpost.prefix" .) }}
{{- end }}

{{/* Slips in an entry's `config` that would show only in the log of a pod, or not at all. */}}
{{- define "walpost.checkConfig" -}}
{{- $config := regexReplaceAll `(?m)^\s*#.*$` .config "" }}
{{- if regexMatch `(?m)^\s*\[\[?[a-z_.]+\]\]? +[^#\s]` $config }}
  {{- fail (printf "the lines of the config of %s are joined: write `config: |`, not `config: >`" .name) }}
{{- end }}
{{- if and (eq .role "publisher") (regexMatch `(?m)^\s*\[\[consumer\]\]` $config) (not (contains "outbox" (regexReplaceAll `(?m)^\s*topic.*$` $config ""))) }}
  {{- fail (printf "the config of publisher %s has a [[consumer]] and no [[outbox]]: move the entry to consumers" .name) }}
{{- end }}
{{- if regexMatch `postgres(ql)?://[^/@:\s]*:[^/@\s]+@` $config }}
  {{- fail (printf "the config of %s has a password in its url, and becomes a ConfigMap: put it into a Secret, and set password_file" .name) }}
{{- end }}
{{- $entry := . }}
{{- range regexFindAll `/run/secrets/[a-z0-9.-]+` $config -1 }}
  {{- if not (or (has (base .) $entry.secrets) (contains . (toJson $entry.volumeMounts))) }}
    {{- fail (printf "the config of %s uses %s: add %s to its secrets, whose files are /run/secrets/SECRET/KEY" $entry.name . (base .)) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Publishers and consumers as one JSON object by name, each entry with the defaults, its `role` and its `fullname`. Each shard is an entry. */}}
{{- define "walpost.entries" -}}
{{- $entries := dict }}
{{- range $role, $list := dict "publisher" .Values.publishers "consumer" .Values.consumers }}
  {{- range $written := $list }}
    {{- $shards := int ($written.shards | default 1) }}
    {{- range $index := until $shards }}
      {{- $name := gt $shards 1 | ternary (printf "%s-%dof%d" $written.name (add1 $index) $shards) $written.name }}
      {{- $fullname := printf "%s-%s" (include "walpost.prefix" $) $name }}
      {{- if hasKey $entries $name }}
        {{- fail (printf "two entries of publishers and consumers have the name %s: rename one" $name) }}
      {{- end }}
      {{- /* The name of a Job has 63 characters at most, and 14 more than this. */}}
      {{- if gt (len $fullname) 49 }}
        {{- fail (printf "%s is longer than 49 characters: shorten the release's name or the entry's" $fullname) }}
      {{- end }}
      {{- $entry := dict "role" $role "fullname" $fullname }}
      {{- range $key, $value := $.Values.defaults }}{{ $_ := set $entry $key $value }}{{ end }}
      {{- range $key, $value := $written }}{{ $_ := set $entry $key $value }}{{ end }}
      {{- include "walpost.checkConfig" $entry }}
      {{- $hasShard := or (regexMatch `(?m)^\s*(postgres\.)?shard\s*=\s*["'][^"']` $entry.config) (contains "WALPOST_POSTGRES__SHARD" (toJson $entry.env)) }}
      {{- /* An explicit `shards: 1` is the way back from shards, which init takes only with shard 1/1. */}}
      {{- if and (eq $shards 1) (hasKey $written "shards") (not $hasShard) }}
        {{- $_ := set $entry "env" (append $entry.env (dict "name" "WALPOST_POSTGRES__SHARD" "value" "1/1")) }}
      {{- end }}
      {{- if gt $shards 1 }}
        {{- if $hasShard }}
          {{- fail (printf "%s has shards, so the chart sets postgres.shard: remove that from its config and env" $written.name) }}
        {{- end }}
        {{- $shard := dict "name" "WALPOST_POSTGRES__SHARD" "value" (printf "%d/%d" (add1 $index) $shards) }}
        {{- $_ := set $entry "env" (append $entry.env $shard) }}
        {{- $_ := set $entry "name" $name }}
      {{- end }}
      {{- $_ := set $entries $name $entry }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if not $entries }}
  {{- fail "there is nothing to run: add an entry to publishers or consumers (`walpost docs kubernetes`)" }}
{{- end }}
{{- toJson $entries }}
{{- end }}

{{/* What the pods of a Deployment and of a Job have in common. Ends inside the container. Takes `root` and `entry`. */}}
{{- define "walpost.pod" -}}
{{- $values := .root.Values -}}
{{- if regexMatch `:[^/]*$` $values.image.repository }}{{ fail "image.repository ends with a tag: move that to image.tag" }}{{ end -}}
serviceAccountName: {{ include "walpost.serviceAccount" .root }}
automountServiceAccountToken: false
# Variables of Services would begin with WALPOST_, and unknown ones are errors.
enableServiceLinks: false
terminationGracePeriodSeconds: {{ int .entry.terminationGracePeriodSeconds }}
imagePullSecrets: {{ toJson $values.imagePullSecrets }}
nodeSelector: {{ toJson .entry.nodeSelector }}
tolerations: {{ toJson .entry.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  seccompProfile: {type: RuntimeDefault}
volumes:
  - name: config
    configMap: {name: {{ .entry.fullname }}}
  {{- range $number, $secret := .entry.secrets }}
  - name: secret-{{ $number }}
    secret: {secretName: {{ quote $secret }}, defaultMode: 288}  # 0440
  {{- end }}
  {{- range .entry.volumes }}
  - {{ toJson . }}
  {{- end }}
initContainers: {{ toJson .entry.initContainers }}
containers:
  - name: walpost
    image: "{{ required "set image.repository to where you pushed the image" $values.image.repository }}:{{ $values.image.tag | default .root.Chart.AppVersion }}"
    imagePullPolicy: {{ $values.image.pullPolicy }}
    env:
      - {name: WALPOST_CONFIG, value: /etc/walpost/walpost.toml}
      # Wins over the file: the probes need this port.
      - {name: WALPOST_HTTP__LISTEN, value: "0.0.0.0:9464"}
      {{- range .entry.env }}
      - {{ toJson . }}
      {{- end }}
    resources: {{ toJson .entry.resources }}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL]}
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
      - {name: config, mountPath: /etc/walpost, readOnly: true}
      {{- range $number, $secret := .entry.secrets }}
      - {name: secret-{{ $number }}, mountPath: /run/secrets/{{ $secret }}, readOnly: true}
      {{- end }}
      {{- range .entry.volumeMounts }}
      - {{ toJson . }}
      {{- end }}
{{- end }}
