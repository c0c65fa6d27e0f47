# From PostgreSQL's log to NATS, scraped by Prometheus, with a closed network.
replicas: 3
config: |
  [source]
  kind = "postgres-wal"
  url  = "file:/run/secrets/postrider/database-url"

  [[sink]]
  kind    = "nats"
  from    = "oldest"
  servers = ["tls://nats.messaging:4222"]
metrics:
  tokenKey: viewer-token
  serviceMonitor:
    enabled: true
    labels:
      release: prometheus
networkPolicy:
  ingressFrom:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
  egress:
    - to:
        - ipBlock:
            cidr: 10.0.0.0/8
      ports:
        - port: 5432
        - port: 4222
