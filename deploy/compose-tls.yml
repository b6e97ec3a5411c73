# Adds TLS to ../docker-compose.yml; see docs/deployment.md#with-tls. The certificates are in the
# shared secret volume, so every node can read all private keys, including the CA's. That is
# acceptable on one machine. Across machines, give each node only its own files.

x-tls: &tls
  QUORATE_INSECURE: "false"
  QUORATE_CLIENT_CA: /secret/certs/ca.crt
  QUORATE_PEER_CA: /secret/certs/ca.crt
  QUORATE_CRL: /secret/certs/ca.crl
  # Inside a container, kvctl authenticates as the user root.
  KVCTL_CACERT: /secret/certs/ca.crt
  KVCTL_CERT: /secret/certs/client-root.crt
  KVCTL_KEY: /secret/certs/client-root.key

services:
  # `kvctl cert` writes to certs/ in the working directory.
  secret:
    working_dir: /secret

  node1:
    environment:
      <<: *tls
      QUORATE_CERT: /secret/certs/node-1.crt
      QUORATE_KEY: /secret/certs/node-1.key

  node2:
    environment:
      <<: *tls
      QUORATE_CERT: /secret/certs/node-2.crt
      QUORATE_KEY: /secret/certs/node-2.key

  node3:
    environment:
      <<: *tls
      QUORATE_CERT: /secret/certs/node-3.crt
      QUORATE_KEY: /secret/certs/node-3.key

  node4:
    environment:
      <<: *tls
      QUORATE_CERT: /secret/certs/node-4.crt
      QUORATE_KEY: /secret/certs/node-4.key

  node5:
    environment:
      <<: *tls
      QUORATE_CERT: /secret/certs/node-5.crt
      QUORATE_KEY: /secret/certs/node-5.key
