# cluster: a meta service and replicated brokers, in two StatefulSets. single: one broker without a cluster.
# An upgrade from single to cluster keeps all data; the other direction is refused, also with `helm rollback`.
mode: cluster

# Refuse an upgrade or a rollback that would stop the service or lose data: docs/reference/containers.md lists the cases. Set this
# to false only to repair a release.
upgradeChecks: true

# Let brokers and meta nodes start on volumes of a network file system, such as NFS, EFS or Azure Files. It can corrupt the data.
allowNetworkDisk: false

# For the `condition` of a chart that has this one as a dependency. This chart does not read it.
enabled: true

nameOverride: ""
fullnameOverride: ""

image:
  repository: mq9
  tag: ""  # empty: the appVersion of the chart. Write "1.10" with quotation marks: YAML reads the number as 1.1
  digest: ""  # sha256:...; has precedence over the tag
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The DNS domain of this Kubernetes cluster.
clusterDomain: cluster.local
# The address on which the processes in the pods listen; "::" accepts both IPv6 and IPv4.
listenAddress: 0.0.0.0

# The user and the group of all pods. On OpenShift, which assigns them itself, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

# How clients authenticate. token: MQ9_TOKEN; password: MQ9_USER and MQ9_PASSWORD; none: not at all, so every
# pod that the NetworkPolicy admits can read and write all data.
auth:
  mode: token
  # A Secret with the keys `token`, or `user` and `password`. Empty: the chart creates one, and upgrades keep
  # it.
  existingSecret: ""
  user: mq9  # for the Secret that the chart creates

# How brokers and meta nodes authenticate each other: a Secret with the keys `cluster-token` and
# `meta-secret`. Empty: the chart creates one, and upgrades keep it. To rotate these keys, or those
# of `auth`, add keys such as `cluster-token-alternate`: see docs/run/secrets.md.
cluster:
  existingSecret: ""

tls:
  # For clients: a Secret with `tls.crt` and `tls.key`, and with `ca.crt` if clients need a certificate too
  # (verify).
  client:
    existingSecret: ""
    verify: false
  # Between brokers and meta nodes: a Secret with `tls.crt`, `tls.key` and `ca.crt`. The certificate is for servers and clients,
  # and contains *.FULLNAME-broker.NAMESPACE.svc.cluster.local and *.FULLNAME-meta.NAMESPACE.svc.cluster.local. FULLNAME is
  # the name of the release if this contains `mq9`, and otherwise RELEASE-mq9. docs/reference/containers.md covers cert-manager.
  cluster:
    existingSecret: ""

# Mailboxes and agents of other clusters, see docs/run/federation.md.
federation:
  name: ""  # of this cluster
  # By name: tls://HOST:PORT, or "" if that cluster dials this one. For example: { eu: "tls://mq9.eu.example.com:4222" }
  peers: {}
  # For peers with an address: a Secret with `key`, the value of MQ9_PEER_KEY, and with `ca.crt` if privateCa is true.
  existingSecret: ""
  privateCa: false

broker:
  # For mode: cluster. Each slot has three replicas, or one on each broker if there are fewer. To undo an increase, also with
  # `helm rollback`, drain the new brokers first. As many brokers as a slot has replicas must remain.
  replicas: 3
  # The addresses that brokers tell NATS clients, also over WebSocket. pods: those of the pods, for clients in this Kubernetes
  # cluster. none: clients use only the address that they were given. HOST:PORT: the address of a load balancer.
  advertise: pods
  # The settings of docs/reference/settings.md by their names, for example ack_wait_ms: 60000, except those that the
  # chart sets itself. Webhooks call only public addresses, and those in webhook_networks: "10.0.0.0/8"; they also need a
  # rule in networkPolicy.extraEgress.
  settings: {}
  # Additional environment variables, for example MQ9_EMBEDDING_KEY from a Secret.
  extraEnv: []
  # Additional volumes of the pods, and their mounts, for example ~/.aws/config for an archive (HOME is /tmp).
  extraVolumes: []
  extraVolumeMounts: []
  # Read the zone from the pod label topology.kubernetes.io/zone, which Kubernetes sets in version 1.35 and
  # later. The replicas of a slot are in different zones. If false, settings.zone is the zone. The meta nodes
  # read their label too, for an alert.
  zoneFromPodLabel: false
  # Pause before SIGTERM. In this time Kubernetes removes the pod from the Services, and the broker still
  # serves clients. Then the two periods of the lame duck mode follow (settings.lame_duck_grace_s and
  # lame_duck_close_s). terminationGracePeriodSeconds is the sum of these three times and
  # shutdownMarginSeconds.
  preStopSeconds: 5
  shutdownMarginSeconds: 20
  websocket:
    enabled: false  # for web pages, also set settings.ws_allowed_origins
    port: 8080
  kafka:
    enabled: false  # Kafka clients (docs/connect/kafka.md)
    port: 9092
    # The address that each broker tells Kafka clients: pods, HOST:PORT of a load balancer, or HOST:PORT with $(POD_NAME).
    advertise: pods
  mqtt:
    enabled: false  # MQTT clients (docs/connect/mqtt.md)
    port: 1883  # with tls.client, it uses TLS, for which devices expect 8883
  mqttWebsocket:
    enabled: false  # MQTT clients that use WebSocket; for web pages, also set settings.ws_allowed_origins
    port: 8083
  amqp:
    enabled: false  # AMQP 0-9-1 clients (docs/connect/amqp.md)
    port: 5672  # with tls.client, it uses TLS, for which clients expect 5671
  http:
    enabled: false  # HTTP clients (docs/connect/http.md)
    port: 8081
  persistence:
    enabled: true
    size: 20Gi
    storageClass: ""
    annotations: {}
  resources:
    requests: { cpu: 250m, memory: 512Mi }
    limits: { memory: 2Gi }
  # Run the pods on different machines. soft: if possible; hard: always; none: no rule.
  antiAffinity: soft
  topologySpreadConstraints: []  # empty: evenly over the zones if possible, unless antiAffinity is none
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  podDisruptionBudget:
    enabled: true
    maxUnavailable: 1  # the chart lowers it to replication_factor - min_in_sync
    # The numbers of dead pods whose replicas have been rebuilt, such as [3]. The budget ignores them, so they block no eviction.
    lostPods: []

# Brokers without storage, in a Deployment behind the same Service. They serve clients, and store no slot. They have the values of
# `broker`. To give them others, set these keys here: settings, extraEnv, extraVolumes, extraVolumeMounts, resources,
# topologySpreadConstraints, nodeSelector, tolerations, priorityClassName, podAnnotations, podLabels. `settings` adds to those of
# `broker`, and the other keys replace.
stateless:
  replicas: 0  # without autoscaling
  # A HorizontalPodAutoscaler. It needs the metrics server of Kubernetes.
  autoscaling:
    enabled: false
    minReplicas: 2
    maxReplicas: 10
    targetCPUUtilizationPercentage: 70  # of resources.requests.cpu
  antiAffinity: soft
  podDisruptionBudget:
    enabled: true
    maxUnavailable: 1

meta:
  replicas: 3  # 1, 3 or 5; `helm upgrade` adds or removes nodes
  # The settings of docs/reference/meta-nodes.md by their names, for example session_s: 6, except those that the chart sets
  # itself. replication_factor and min_in_sync follow broker.replicas unless you set them here.
  # With rebuild_after_s: 900, the replicas of a broker that is missing for 15 minutes are rebuilt
  # on the others. New clusters do this by default; 0 turns it off.
  settings: {}
  extraEnv: []
  persistence:
    enabled: true
    size: 2Gi
    storageClass: ""
    annotations: {}
  resources:
    requests: { cpu: 100m, memory: 128Mi }
    limits: { memory: 512Mi }
  antiAffinity: soft
  topologySpreadConstraints: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  podDisruptionBudget:
    enabled: true
    maxUnavailable: 1  # the chart lowers it so that a majority remains

service:
  type: ClusterIP
  port: 4222
  nodePort: null
  annotations: {}
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  # Local lets grants, quotas and the audit log see the addresses of clients outside: docs/run/load-balancers.md.
  externalTrafficPolicy: ""

# The web console behind an Ingress. Use TLS: the browser sends the credentials of the user.
# For single sign-on, add oauth_client_id to the other oauth_ values in broker.settings, and a rule for the provider to
# networkPolicy.extraEgress. The provider must permit the redirect URI https://HOST/console/ (docs/reference/console.md).
console:
  ingress:
    enabled: false
    host: ""  # for example mq9.example.com
    className: ""  # empty: the default class of this Kubernetes cluster
    annotations: {}
    tlsSecret: ""  # a Secret with `tls.crt` and `tls.key`; cert-manager can create it
    # The namespace of the Ingress controller. The NetworkPolicy lets it connect to the monitoring port.
    controllerNamespace: ingress-nginx

# A scheduled backup of all pods to an S3-compatible store (docs/run/operate.md). The credentials of the store, and
# AWS_ENDPOINT_URL, are in broker.extraEnv and in meta.extraEnv.
backup:
  enabled: false
  schedule: "0 3 * * *"
  target: ""  # s3://BUCKET/PREFIX
  deadlineSeconds: 21600  # a backup that takes longer fails
  # Empty: brokers stream their data to the store. Otherwise they first copy it to this mount of broker.extraVolumes, which needs
  # as much free space as the data. That helps if the upload is slow, because a broker reuses no space while it is copied.
  directory: ""

# Gives a new release the data of a backup (docs/run/operate.md). The credentials of the store are in broker.extraEnv.
restore:
  from: ""  # s3://BUCKET/PREFIX/TIME, or a directory in broker.extraVolumeMounts
  loseData: false  # accept a backup with missing or damaged parts
  takeArchive: false  # the original never runs again, so this release may have the same broker.settings.archive

serviceAccount:
  create: true
  name: ""
  annotations: {}

networkPolicy:
  enabled: true
  # Lists of NetworkPolicy peers that can connect as clients, and that can connect to the monitoring port.
  # Empty: all peers can connect as clients, and the pods of this namespace can connect to the monitoring
  # port. Its web console also accepts commands, with the credentials of a client.
  clientFrom: []
  monitorFrom: []
  # The pods can connect only to DNS and to each other. With `broker.settings.archive` or `backup`, they can also connect
  # to the port of AWS_ENDPOINT_URL in their extraEnv, or to port 443, and to the agent of EKS Pod Identity.
  # extraEgress is a list of additional NetworkPolicy egress rules
  # for brokers: `settings.embedding: http` needs one for its embedding service, `settings.oauth_keys` one for the URL of
  # the keys, and a store in this Kubernetes cluster one for the port of its pods, if this differs from that of its Service.
  # Webhooks need one for their receivers, for example [{ports: [{port: 443}]}].
  restrictEgress: true
  extraEgress: []

metrics:
  serviceMonitor:
    enabled: false
    interval: 15s
    scrapeTimeout: 10s
    labels: {}
  # The alerts of deploy/alerts.yml, for the Prometheus Operator.
  prometheusRule:
    enabled: false
    labels: {}
  # A ConfigMap with deploy/grafana-dashboard.json. The sidecar of Grafana finds it by its labels.
  dashboard:
    enabled: false
    labels: { grafana_dashboard: "1" }
    annotations: {}
