# Add this to either of the other examples, if machines.toml has gateways and its webhook.
gateways:
  image: registry.example/holdfast-gateway:0.10.0
  operatorSecret: gateway-tls
  filesSecret: gateway-files
networkPolicy:
  gatewayClients: [podSelector: {matchLabels: {app: shop}}]
  gatewayEgress:
    - to: [ipBlock: {cidr: 10.0.4.1/32}]
      ports: [port: 8080]
