# Three relays share a database for each tenant.
replicas: 3
init: true
config: |
  [fleet]
  folder = "/run/postrider/members"

  [fleet.control]
  url = "file:/run/secrets/postrider/control-url"

  [source]
  kind     = "postgres-feed"
  url      = "postgres://relay@tenants.example.com/{member}?sslmode=verify-full"
  password = "file:/run/secrets/postrider/database-password"

  [[sink]]
  kind    = "nats"
  servers = ["tls://nats.messaging:4222"]
  subject = "{label.region}.{member}.{topic}"
fleet:
  secretName: tenants
  members:
    acme: |
      labels.region = "eu"
    globex: |
      source.url = "postgres://relay@us.example.com/globex?sslmode=verify-full"
      labels.region = "us"
