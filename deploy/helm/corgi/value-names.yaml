# The names in each group of values, to find unknown ones. Templates cannot read values.schema.json.
"": [global, enabled, image, imagePullPolicy, imagePullSecrets, nodes, clusterId, clusterDomain, dnsCacheSeconds, ipv6,
  tls, admin, insecure, identity, kafka, external, config, extraEnv, updateStrategy, storage, objectStore,
  serviceAccount, requireSeparateMachines, resources, nodeSelector, tolerations, topologySpreadConstraints,
  podAnnotations, priorityClassName, affinity, podLabels, extraVolumes, extraVolumeMounts, annotations, service, labels,
  podSecurityContext, securityContext, networkPolicy, serviceMonitor, jobs, backup, restore, gateway]
"tls.": [secretName, issuerRef]
"tls.issuerRef.": [name, kind, group]
"admin.": [name, secretName]
"identity.": [providers, caSecretName, serviceAccounts]
"identity.serviceAccounts.": [enabled, name, issuer, keysUrl, audience, createRoleBinding]
"kafka.": [enabled, port]
"external.": [host, sdk, port, kafka, kafkaPort, portStep, type, annotations, sourceRanges]
"storage.": [size, className, encrypted]
"objectStore.": [location, endpoint, region, secretName, claimName]
"serviceAccount.": [name, annotations]
"resources.": [requests, limits, claims]
"service.": [annotations]
"networkPolicy.": [enabled, clients, monitors]
"serviceMonitor.": [enabled, tokenSecretName, interval, labels]
"jobs.": [skipChecks, timeout, resources, nodeSelector, tolerations, topologySpreadConstraints, podAnnotations,
  priorityClassName, affinity, podLabels, extraVolumes, extraVolumeMounts]
"jobs.resources.": [requests, limits, claims]
"backup.": [schedule, timeZone, location, secretName, claimName, keep, extraArgs]
"restore.": [location, id, secretName, claimName]
"gateway.": [enabled, replicas, tls, behindProxy, allowAnonymous, keysSecretName, signIn, extraArgs, service, ingress,
  resources, nodeSelector, tolerations, topologySpreadConstraints, podAnnotations, priorityClassName, affinity,
  podLabels, extraVolumes, extraVolumeMounts]
"gateway.tls.": [secretName]
"gateway.signIn.": [issuer, clientId, secretName, scope, audience, redirectUri]
"gateway.service.": [type, annotations]
"gateway.ingress.": [enabled, className, host, path, tlsSecretName, annotations]
"gateway.resources.": [requests, limits, claims]
