{{- define "mqconsole.name" -}}
{{ default .Chart.Name .Values.nameOverride | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* Leaves room for suffixes: a StatefulSet's name may have 52 characters, and a Service's 63. */}}
{{- define "mqconsole.fullname" -}}
{{- $name := include "mqconsole.name" . -}}
{{- $default := contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name) -}}
{{ default $default .Values.fullnameOverride | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "mqconsole.secretName" -}}
{{ default (include "mqconsole.fullname" .) .Values.auth.existingSecret }}
{{- end }}

{{- define "mqconsole.serviceAccountName" -}}
{{ default (.Values.serviceAccount.create | ternary (include "mqconsole.fullname" .) "default") .Values.serviceAccount.name }}
{{- end }}

{{/* Takes a list of the root context and a component. */}}
{{- define "mqconsole.selectorLabels" -}}
{{- $root := first . -}}
app.kubernetes.io/name: {{ include "mqconsole.name" $root | quote }}
app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Takes a list of the root context and a component. Not for pods, which a new chart version would restart. */}}
{{- define "mqconsole.labels" -}}
{{- $root := first . -}}
{{ include "mqconsole.selectorLabels" . }}
app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" | trunc 63 }}
{{- end }}

{{/* The suffix of the DNS names of the release's Services. */}}
{{- define "mqconsole.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The DNS names of the broker's pods, separated by commas. */}}
{{- define "mqconsole.peers" -}}
{{- $name := include "mqconsole.fullname" . -}}
{{- range $ordinal := until (int .Values.broker.replicas) -}}
{{ if $ordinal }},{{ end }}{{ $name }}-{{ $ordinal }}.{{ $name }}-headless.{{ include "mqconsole.domain" $ }}
{{- end -}}
{{- end }}

{{/* The environment variables with which a long-running pod finds the cluster. */}}
{{- define "mqconsole.clusterEnv" -}}
- name: MQ_PEERS
  valueFrom:
    configMapKeyRef:
      name: {{ include "mqconsole.fullname" . }}-peers
      key: peers
- name: MQ_JOIN_SECRET_FILE
  value: /etc/mqconsole/secrets/join-secret
- name: MQ_AMQP_HOST
  value: {{ include "mqconsole.fullname" . }}.{{ include "mqconsole.domain" . }}
{{- end }}

{{- define "mqconsole.ingressUrl" -}}
{{ .Values.ingress.tls.enabled | ternary "https" "http" }}://{{ .Values.ingress.host }}
{{- end }}

{{/* The fields that all pod specs have in common. */}}
{{- define "mqconsole.podDefaults" -}}
serviceAccountName: {{ include "mqconsole.serviceAccountName" . }}
automountServiceAccountToken: false
# A Service named "mq" or "rabbitmq" would otherwise define variables that look like settings.
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The fields that all containers have in common. */}}
{{- define "mqconsole.containerDefaults" -}}
{{- $image := .Values.image -}}
{{- if $image.digest -}}
image: "{{ $image.repository }}@{{ $image.digest }}"
{{- else -}}
image: "{{ $image.repository }}:{{ default .Chart.AppVersion $image.tag }}"
{{- end }}
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{/* Takes the values of the broker or the console. */}}
{{- define "mqconsole.placement" -}}
priorityClassName: {{ .priorityClassName | quote }}
{{- with .nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Takes a list of the root context and the keys that the pod may read. */}}
{{- define "mqconsole.secretsVolume" -}}
- name: secrets
  secret:
    secretName: {{ include "mqconsole.secretName" (first .) }}
    items:
      {{- range rest . }}
      - key: {{ . }}
        path: {{ . }}
      {{- end }}
{{- end }}

{{/* Takes persistence values. */}}
{{- define "mqconsole.claimSpec" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClass }}
storageClassName: {{ eq . "-" | ternary "" . | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .size | quote }}
{{- end }}

{{/* Takes service values. */}}
{{- define "mqconsole.serviceType" -}}
type: {{ .type }}
{{- with .loadBalancerSourceRanges }}
loadBalancerSourceRanges:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The ports of broker.protocols, as a YAML map from name to number. */}}
{{- define "mqconsole.protocolPorts" -}}
{{- $plain := dict "mqtt" 1883 "web_mqtt" 15675 "stomp" 61613 "web_stomp" 15674 }}
{{- $tls := dict "mqtt" 8883 "web_mqtt" 15676 "stomp" 61614 "web_stomp" 15673 }}
{{- range .Values.broker.protocols }}
{{ replace "_" "-" . }}: {{ get $plain . }}
{{- if $.Values.broker.tls.existingSecret }}
{{ replace "_" "-" . }}-tls: {{ get $tls . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The command of the probe "live" or "serving". Images up to 1.0.0rc1 have only the command that starts Python. */}}
{{- define "mqconsole.probeCommand" -}}
[sh, -c, "command -v mqconsole-health >/dev/null && exec mqconsole-health {{ . }}; exec mqconsole cluster health {{ . }}"]
{{- end }}
