# Add this to either of the other examples, for gateways with one webhook.
gateways:
  enabled: true
  image: registry.example/holdfast-gateway:0.7.0
  operatorSecret: gateway-tls
  filesSecret: gateway-files
  config: |
    [webhooks.shop]
    url = "http://shop.example:8080/hooks/holdfast"
    secret_file = "/run/gateway/shop.secret"
networkPolicy:
  gatewayClients: [podSelector: {matchLabels: {app: shop}}]
  gatewayEgress:
    - to: [ipBlock: {cidr: 10.0.4.1/32}]
      ports: [port: 8080]
