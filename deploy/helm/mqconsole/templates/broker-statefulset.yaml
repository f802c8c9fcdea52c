{{- $name := include "mqconsole.fullname" . }}
{{- $broker := .Values.broker }}
{{- $selector := include "mqconsole.selectorLabels" (list . "broker") | fromYaml }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "mqconsole.fullname" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "mqconsole.labels" (list . "broker") | nindent 4 }}
spec:
  replicas: {{ $broker.replicas }}
  serviceName: {{ $name }}-headless
  # No node is ready without a majority, so an ordered start would wait for the first pod forever.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: {{ $broker.minReadySeconds }}
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (dict) $selector (default dict $broker.podLabels) | toYaml | nindent 8 }}
      annotations:
        {{- merge (dict "checksum/config" (default "" $broker.config | sha256sum)) (default dict $broker.podAnnotations) | toYaml | nindent 8 }}
    spec:
      {{- include "mqconsole.podDefaults" . | nindent 6 }}
      {{- include "mqconsole.placement" $broker | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $broker.drainTimeoutSeconds 60 }}
      affinity:
        {{- with $broker.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if not ($broker.affinity).podAntiAffinity }}
        {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
        podAntiAffinity:
          {{- if eq $broker.antiAffinity "hard" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                {{- toYaml $term | nindent 16 }}
          {{- end }}
        {{- end }}
      topologySpreadConstraints:
        {{- with $broker.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq $broker.zoneSpread "hard" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels:
              {{- toYaml $selector | nindent 14 }}
        {{- end }}
      containers:
        - name: broker
          {{- include "mqconsole.containerDefaults" . | nindent 10 }}
          args: [mqconsole, cluster, run]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: MQ_HOST
              value: $(POD_NAME).{{ $name }}-headless.{{ include "mqconsole.domain" . }}
            {{- include "mqconsole.clusterEnv" . | nindent 12 }}
            {{- with $broker.zoneLabel }}
            # Empty, which means no zone, if the pod does not have the label.
            - name: MQ_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['{{ . }}']
            {{- end }}
            - name: MQ_IMPORTED_LINKS
              value: paused
            - name: MQ_DEFAULT_USER
              value: {{ .Values.auth.username | quote }}
            - name: MQ_DEFAULT_USER_TAGS
              value: none
            - name: MQ_DEFAULT_PASSWORD_FILE
              value: /etc/mqconsole/secrets/default-password
            {{- if .Values.console.enabled }}
            - name: MQ_CONSOLE_URL
              value: http://{{ $name }}-console.{{ include "mqconsole.domain" . }}:8000
            {{- end }}
            {{- with $broker.protocols }}
            - name: MQ_PROTOCOLS
              value: {{ join "," . | quote }}
            {{- end }}
            {{- if $broker.definitions.existingSecret }}
            - name: MQ_DEFINITIONS
              value: /etc/mqconsole/definitions/definitions.json
            {{- end }}
            {{- if $broker.tls.existingSecret }}
            - name: MQ_TLS_CERT
              value: /etc/mqconsole/tls/tls.crt
            - name: MQ_TLS_KEY
              value: /etc/mqconsole/tls/tls.key
            {{- if ne $broker.tls.clientCertificates "none" }}
            - name: MQ_TLS_CA
              value: /etc/mqconsole/tls/ca.crt
            - name: MQ_TLS_VERIFY
              value: {{ $broker.tls.clientCertificates }}
            {{- end }}
            {{- end }}
            {{- with $broker.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $broker.extraEnvFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: amqp, containerPort: 5672}
            - {name: management, containerPort: 15672}
            - {name: prometheus, containerPort: 15692}
            - {name: cluster, containerPort: 25672}
            {{- if $broker.tls.existingSecret }}
            - {name: amqps, containerPort: 5671}
            - {name: management-tls, containerPort: 15671}
            {{- end }}
            {{- range $portName, $port := include "mqconsole.protocolPorts" . | fromYaml }}
            - {name: {{ $portName }}, containerPort: {{ $port }} }
            {{- end }}
          # This probe also passes while the node reads its log or waits for peers, so no startup probe is needed.
          livenessProbe:
            exec:
              command: {{ include "mqconsole.probeCommand" "live" }}
            {{- toYaml $broker.livenessProbe | nindent 12 }}
          readinessProbe:
            exec:
              command: {{ include "mqconsole.probeCommand" "serving" }}
            {{- toYaml $broker.readinessProbe | nindent 12 }}
          lifecycle:
            preStop:
              exec:
                command: [mqconsole, cluster, prepare-stop, --timeout, {{ $broker.drainTimeoutSeconds | quote }}]
          resources:
            {{- toYaml $broker.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/rabbitmq}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/rabbitmq/rabbitmq.conf, subPath: rabbitmq.conf, readOnly: true}
            - {name: secrets, mountPath: /etc/mqconsole/secrets, readOnly: true}
            {{- if $broker.definitions.existingSecret }}
            - {name: definitions, mountPath: /etc/mqconsole/definitions, readOnly: true}
            {{- end }}
            {{- if $broker.tls.existingSecret }}
            - {name: tls, mountPath: /etc/mqconsole/tls, readOnly: true}
            {{- end }}
            {{- with $broker.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: config
          configMap:
            name: {{ $name }}-config
        {{- include "mqconsole.secretsVolume" (list . "join-secret" "default-password") | nindent 8 }}
        {{- with $broker.definitions.existingSecret }}
        - name: definitions
          secret:
            secretName: {{ . }}
        {{- end }}
        {{- with $broker.tls.existingSecret }}
        - name: tls
          secret:
            secretName: {{ . }}
        {{- end }}
        {{- with $broker.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  # Claims are retained when scaling down. Otherwise, scaling to zero to stop the cluster would delete all data.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        {{- include "mqconsole.claimSpec" $broker.persistence | nindent 8 }}
