# Default values. docs/guides/kubernetes.md describes the common tasks.

nameOverride: ""
fullnameOverride: ""
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

image:
  # Build the image with "make image", push it to your registry, and set its name here.
  repository: mqconsole
  # Defaults to the chart's appVersion.
  tag: ""
  # A digest such as sha256:... takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

auth:
  # The applications' user. It is created once, with the cluster, and cannot be "guest". It has no tags, so it cannot
  # use the management API.
  username: app
  # A Secret with the keys join-secret, default-password, admin-password and secret-key. Without it, the chart
  # generates one. It is required for tools that render the chart with "helm template", such as Argo CD.
  existingSecret: ""

serviceAccount:
  create: true
  # Defaults to the release's full name, or to "default" if create is false.
  name: ""
  annotations: {}

# Both contexts apply to all pods, and meet the "restricted" Pod Security Standard. If the platform assigns the IDs,
# as OpenShift does, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  # "Always" would make the private keys on the volume readable by the group at every start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

broker:
  # The number of nodes, at most 7. Use 3 or 5. Change it only with "helm upgrade".
  replicas: 3
  # The content of rabbitmq.conf. A change restarts the nodes one at a time.
  config: ""
  # Protocols to serve besides AMQP: mqtt, web_mqtt, stomp and web_stomp. The Service gets their ports.
  protocols: []
  definitions:
    # A Secret with the key definitions.json, which is imported at startup. It must define the users, because
    # auth.username is not created then.
    existingSecret: ""
  tls:
    # A Secret with the keys tls.crt and tls.key. It enables TLS for all protocols and the management API.
    existingSecret: ""
    # none, optional or required. Client certificates are verified with the Secret's key ca.crt.
    clientCertificates: none
  # Kubernetes does not allow changing these values after the installation.
  persistence:
    size: 10Gi
    # Empty for the default storage class, or "-" for none.
    storageClass: ""
  # Publishers are blocked when a node uses 40% of its memory limit. A node uses about one core at most.
  resources:
    requests:
      cpu: 500m
      memory: 1Gi
    limits:
      memory: 1Gi
  service:
    type: ClusterIP
    annotations: {}
    loadBalancerSourceRanges: []
  # "hard" never places two nodes on one Kubernetes node, and is recommended for production. "soft" also works on
  # a development cluster. Ignored if affinity has a podAntiAffinity.
  antiAffinity: soft
  # "hard" requires an even spread across zones, and "soft" prefers it. Ignored if topologySpreadConstraints is set.
  zoneSpread: soft
  # The pod label that becomes MQ_ZONE. Kubernetes 1.35 and later copy this one from the Kubernetes node.
  zoneLabel: topology.kubernetes.io/zone
  podDisruptionBudget:
    enabled: true
  # Max time that a stopping node waits until no queue needs it for a majority. The pod's termination grace period
  # is 60 seconds longer.
  drainTimeoutSeconds: 300
  minReadySeconds: 5
  livenessProbe:
    initialDelaySeconds: 30
    periodSeconds: 20
    timeoutSeconds: 15
    failureThreshold: 6
  readinessProbe:
    periodSeconds: 5
    timeoutSeconds: 10
    failureThreshold: 3
  # Environment variables from docs/reference/configuration.md, in the format of a container's env and envFrom.
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []

# A Service for the cluster port, through which a primary and its standby site reach each other. Enable it on both.
standby:
  enabled: false
  service:
    type: LoadBalancer
    annotations: {}
    # The networks of the other site. If this is empty, every client that reaches the load balancer can connect.
    loadBalancerSourceRanges: []

# The hook Job that moves replicas off the surplus nodes and removes those nodes, before their pods are deleted.
shrinkJob:
  # "auto" runs it if broker.replicas is lower than in the running StatefulSet. "helm template" cannot detect that,
  # so with Argo CD set "always" for the one sync that scales down.
  run: auto
  activeDeadlineSeconds: 3600
  # For example, to disable the injection of a sidecar that would keep the Job running.
  podAnnotations: {}
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      memory: 512Mi

console:
  enabled: true
  # More than one requires database.url, and persistence.enabled=false.
  replicas: 1
  database:
    # An external PostgreSQL database, such as postgres://mqconsole@postgres/mqconsole. The default is SQLite.
    url: ""
    # A Secret with the database user's password.
    existingSecret: ""
    passwordKey: password
  # Stores the SQLite database, and the backups unless MQ_BACKUPS is set.
  persistence:
    enabled: true
    size: 10Gi
    storageClass: ""
    existingClaim: ""
  # Host names besides localhost, the Services and the Ingress host, such as that of a load balancer.
  allowedHosts: []
  # The networks of the ingress controller, whose X-Forwarded-For header is trusted.
  trustedProxies: []
  resources:
    requests:
      cpu: 250m
      memory: 512Mi
    limits:
      memory: 1536Mi
  service:
    type: ClusterIP
    annotations: {}
    loadBalancerSourceRanges: []
  livenessProbe:
    initialDelaySeconds: 30
    periodSeconds: 20
    timeoutSeconds: 15
    failureThreshold: 6
  readinessProbe:
    periodSeconds: 5
    timeoutSeconds: 10
    failureThreshold: 3
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []

# An Ingress for the console. The controller must support WebSockets.
ingress:
  enabled: false
  className: ""
  host: ""
  annotations: {}
  tls:
    # Also makes the console require HTTPS.
    enabled: false
    # Empty for the controller's default certificate.
    secretName: ""

# A ServiceMonitor for the nodes. It requires the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 15s
  # /metrics/per-object has samples for each queue instead of sums.
  path: /metrics
  relabelings: []
  metricRelabelings: []
