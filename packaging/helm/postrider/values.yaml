# Helm checks the values' types against the chart's schema. helm install and helm upgrade warn about
# an unknown key at the top level, but not about one below it.

image:
  # The image's registry and name. A release's chart names the release's image.
  repository: postrider
  # By default the chart's appVersion. Quote it, because YAML reads 1.10 as 1.1.
  tag: ""
  # Pins the image: sha256:…
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The relays share the partitions, or a fleet's members. When one stops, the others take over.
replicas: 2

# postrider.toml. The chart adds its own settings to [admin]. It goes into a ConfigMap: name secrets
# by file:, and never write them here.
# You may add [admin] for further settings, such as a TLS proxy's name in hosts. Leave out listen,
# allow_plain and the certificate, because the probes use plain HTTP on port 9180. With a token, the
# chart sets allow_plain itself, so expect the relay's advice about that setting.
config: |
  [source]
  kind = "postgres-feed"
  url  = "file:/run/secrets/postrider/database-url"

  [[sink]]
  kind = "webhook"
  url  = "file:/run/secrets/postrider/webhook-url"
  signing_keys = ["file:/run/secrets/postrider/webhook-key"]

  [log]
  format = "json"

# A Secret that you create. Each of its keys is a file in /run/secrets/postrider. "" mounts none.
secretName: postrider

# The members of a fleet whose config has folder = "/run/postrider/members" under [fleet]. Running
# relays pick up changes, so no pod restarts. More than one relay needs [fleet.control] in config.
# To remove a member, run helm upgrade with all your values except that member, and without
# --reuse-values. ci/fleet-values.yaml is a complete example.
fleet:
  # Each member's name, and the text of its file, which may be "". They go into a ConfigMap.
  members: {}
  # A Secret that you create, with a key NAME.toml for each further member.
  secretName: ""

# Creates or upgrades the schema at each start. The database role then needs the right to do that.
init: false

# Keep it longer than drain_timeout in [relay], which is 10 s by default.
terminationGracePeriodSeconds: 30

# Gives each pod its own copy of `config`, in an annotation. An old pod that restarts during a
# stalled roll-out then keeps the file that worked. Editing the ConfigMap then has no effect.
pinConfig: false

# Listens on IPv6 as well as on IPv4, where the node has it.
ipv6: true

console:
  # The key in the Secret that holds the operator's token: 32 or more characters. It opens the
  # console to kubectl port-forward, but not to other pods.
  tokenKey: ""

metrics:
  # The key in the Secret that holds the token for /metrics: 32 or more characters.
  tokenKey: ""
  # Serves /metrics without a token.
  public: false
  # Needs the Prometheus Operator, and tokenKey or public.
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}

# Only made for two or more replicas.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

networkPolicy:
  enabled: true
  # The peers that may reach the admin port. The kubelet's probes need no entry.
  ingressFrom: []
  # Egress rules for the database and the sinks; the chart adds DNS. [] allows all egress.
  egress: []

# These replace "postrider" in the objects' names, or the whole names.
nameOverride: ""
fullnameOverride: ""

serviceAccount:
  # To use an existing account, set this to false, and give its name.
  create: true
  # By default the Deployment's name, or "default" if create is false.
  name: ""
  annotations: {}

resources:
  requests:
    cpu: 100m
    memory: 128Mi
  limits:
    memory: 512Mi

# Set runAsUser, runAsGroup and fsGroup to null where the cluster assigns them.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile:
    type: RuntimeDefault

# These have the form that Kubernetes gives them in a pod.
# Variables for env:NAME in config.
env: []
envFrom: []
# For a second Secret, such as a database's certificate authority.
extraVolumes: []
extraVolumeMounts: []
# For a sidecar, such as a database's proxy.
initContainers: []
extraContainers: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
# [] spreads the pods over the nodes.
topologySpreadConstraints: []
