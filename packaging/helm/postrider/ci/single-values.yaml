# One relay that creates its schema, without a mounted Secret, on nodes of its own.
image:
  repository: registry.example.com/postrider
  tag: "1"
  pullSecrets:
    - name: registry
replicas: 1
init: true
secretName: ""
config: |
  [source]
  kind = "postgres-feed"
  url  = "env:DATABASE_URL"

  [[sink]]
  kind = "redis"
  url  = "rediss://redis.messaging:6379"
env:
  - name: DATABASE_URL
    valueFrom:
      secretKeyRef:
        name: shop-database
        key: uri
metrics:
  public: true
networkPolicy:
  enabled: false
serviceAccount:
  annotations:
    example.com/owner: shop
podAnnotations:
  prometheus.io/scrape: "true"
podLabels:
  team: shop
nodeSelector:
  pool: relays
tolerations:
  - key: relays
    operator: Exists
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions:
            - key: kubernetes.io/arch
              operator: In
              values: [amd64]
