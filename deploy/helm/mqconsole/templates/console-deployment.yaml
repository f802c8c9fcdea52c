{{- if .Values.console.enabled }}
{{- $name := include "mqconsole.fullname" . }}
{{- $console := .Values.console }}
{{- $selector := include "mqconsole.selectorLabels" (list . "console") | fromYaml }}
{{- $hosts := list "localhost" "127.0.0.1" "[::1]" }}
{{- /* The nodes' management port forwards to the console, so the names of both Services are allowed. */}}
{{- range $service := list $name (printf "%s-console" $name) }}
{{- $qualified := printf "%s.%s" $service $.Release.Namespace }}
{{- $hosts = concat $hosts (list $service $qualified (printf "%s.svc" $qualified) (printf "%s.%s" $service (include "mqconsole.domain" $))) }}
{{- end }}
{{- if .Values.ingress.enabled }}
{{- $hosts = prepend $hosts .Values.ingress.host }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "mqconsole.fullname" . }}-console
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mqconsole.labels" (list . "console") | nindent 4 }}
spec:
  replicas: {{ $console.replicas }}
  strategy:
    # Only one console at a time can use the volume.
    type: {{ $console.persistence.enabled | ternary "Recreate" "RollingUpdate" }}
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (dict) $selector (default dict $console.podLabels) | toYaml | nindent 8 }}
      {{- with $console.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "mqconsole.podDefaults" . | nindent 6 }}
      {{- include "mqconsole.placement" $console | nindent 6 }}
      terminationGracePeriodSeconds: 60
      {{- with $console.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $console.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: console
          {{- include "mqconsole.containerDefaults" . | nindent 10 }}
          args: [mqconsole, console, run]
          env:
            {{- include "mqconsole.clusterEnv" . | nindent 12 }}
            - name: MQ_HTTP_HOST
              value: 0.0.0.0
            # The image's default would make every broker administrator a console administrator.
            - name: MQ_BROKER_SIGN_IN
              value: "no"
            - name: MQ_SECRET_KEY_FILE
              value: /etc/mqconsole/secrets/secret-key
            - name: MQ_ADMIN_PASSWORD_FILE
              value: /etc/mqconsole/secrets/admin-password
            - name: MQ_ALLOWED_HOSTS
              value: {{ concat $hosts (default list $console.allowedHosts) | join "," | quote }}
            {{- with $console.trustedProxies }}
            - name: MQ_TRUSTED_PROXIES
              value: {{ join "," . | quote }}
            {{- end }}
            {{- if .Values.ingress.enabled }}
            - name: MQ_BASE_URL
              value: {{ include "mqconsole.ingressUrl" . }}
            - name: MQ_HTTPS
              value: {{ .Values.ingress.tls.enabled | ternary "yes" "no" | quote }}
            {{- end }}
            {{- with $console.database.url }}
            - name: DATABASE_URL
              value: {{ quote . }}
            {{- end }}
            {{- if $console.database.existingSecret }}
            - name: DATABASE_PASSWORD_FILE
              value: /etc/mqconsole/database/password
            {{- end }}
            {{- with $console.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $console.extraEnvFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: http, containerPort: 8000}
          # Unlike an HTTP probe, this one also passes while the console waits for the cluster or migrates.
          livenessProbe:
            exec:
              command: {{ include "mqconsole.probeCommand" "live" }}
            {{- toYaml $console.livenessProbe | nindent 12 }}
          # /readyz fails without a majority, which is when operators need the console most.
          readinessProbe:
            httpGet:
              path: /healthz
              port: http
            {{- toYaml $console.readinessProbe | nindent 12 }}
          resources:
            {{- toYaml $console.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rabbitmq}
            - {name: tmp, mountPath: /tmp}
            - {name: secrets, mountPath: /etc/mqconsole/secrets, readOnly: true}
            {{- if $console.database.existingSecret }}
            - {name: database, mountPath: /etc/mqconsole/database, readOnly: true}
            {{- end }}
            {{- with $console.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: data
          {{- if $console.persistence.enabled }}
          persistentVolumeClaim:
            claimName: {{ default (printf "%s-console" $name) $console.persistence.existingClaim }}
          {{- else }}
          emptyDir: {}
          {{- end }}
        - name: tmp
          emptyDir: {}
        {{- include "mqconsole.secretsVolume" (list . "join-secret" "secret-key" "admin-password") | nindent 8 }}
        {{- with $console.database.existingSecret }}
        - name: database
          secret:
            secretName: {{ . }}
            items:
              - key: {{ $console.database.passwordKey | quote }}
                path: password
        {{- end }}
        {{- with $console.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
