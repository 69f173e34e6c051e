apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
clusterDomain: cluster.local
clusterDNS: [10.88.0.1]
resolvConf: ""

# Only the API server can reach this address.
address: 127.0.0.1
authentication:
  anonymous: {enabled: true}
  webhook: {enabled: false}
authorization: {mode: AlwaysAllow}

# The machine is not the kubelet's to tune or to clean up.
protectKernelDefaults: true
makeIPTablesUtilChains: false
failSwapOn: false
localStorageCapacityIsolation: false
evictionHard: {memory.available: 64Mi}
imageGCHighThresholdPercent: 100
volumePluginDir: /var/lib/volume-plugins
