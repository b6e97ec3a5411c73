{{/* The nodes' settings. Nothing here may depend on `replicas`, or scaling would restart the pods. */}}
{{- define "quorate.nodeToml" -}}
{{- $peers := include "quorate.peersHost" . -}}
{{- $any := .Values.listenAddress -}}
{{- $discover := list -}}
{{- range until 3 -}}
  {{- $discover = append $discover (printf "%s-%d.%s:7501" (include "quorate.name" $) . $peers) -}}
{{- end -}}
{{- /* The Service comes last, so that founders without data find the other members. */ -}}
{{- $own := dict
  "discover" (append $discover (print $peers ":7501") | join ",")
  "listen" (print $any ":7401")
  "peer-listen" (print $any ":7501")
  "metrics-listen" (print $any ":7451")
  "auto-replace" .Values.autoReplace
  "secret-file" (print "/etc/quorate/secret/" .Values.clusterSecret.key)
-}}
{{- if .Values.http.enabled -}}
  {{- $_ := set $own "http-listen" (print $any ":7480") -}}
  {{- $hosts := prepend .Values.http.hosts (include "quorate.serviceHosts" .) -}}
  {{- if (.Values.ingress).enabled -}}
    {{- range .Values.ingress.hosts -}}
      {{- $hosts = append $hosts .host | uniq -}}
    {{- end -}}
  {{- end -}}
  {{- $_ := set $own "http-hosts" (join "," $hosts) -}}
{{- end -}}
{{- with .Values.clusterSecret.acceptKey -}}
  {{- $_ := set $own "accept-secret-file" (print "/etc/quorate/secret/" .) -}}
{{- end -}}
{{- if .Values.tls.enabled -}}
  {{- $own = merge $own (dict
    "shared-cert" true
    "cert" "/etc/quorate/node/tls.crt"
    "key" "/etc/quorate/node/tls.key"
    "client-ca" "/etc/quorate/node/ca.crt"
    "peer-ca" "/etc/quorate/node/ca.crt"
  ) -}}
{{- else -}}
  {{- $_ := set $own "insecure" true -}}
{{- end -}}
{{- range $keyspace, $port := .Values.etcdListeners -}}
  {{- $listener := printf "%s:%d=%s" $any (int $port) $keyspace -}}
  {{- $_ := set $own "etcd-listen" (append (dig "etcd-listen" list $own) $listener) -}}
{{- end -}}
{{- $reserved := splitList " " "data-dir name rollout-id hold-cluster-version node-id expect join initial-cluster advertise advertise-client etcd-listen" -}}
{{- /* config.replicas is in NAME-founders, so that a change restarts no pod. */ -}}
{{- /* For the same reason, JSON gives a number of --set the type that it has under --reuse-values. */ -}}
{{- range $key, $value := omit .Values.config "replicas" | toJson | fromJson -}}
  {{- if or (hasKey $own $key) (has $key $reserved) -}}
    {{- fail (printf "config.%s is managed by the chart" $key) -}}
  {{- end -}}
  {{- $_ := set $own $key $value -}}
{{- end -}}
{{- toToml $own -}}
{{- end }}

{{/* The file for `kvctl apply`. */}}
{{- define "quorate.clusterToml" -}}
{{- $keyspaces := deepCopy .Values.keyspaces -}}
{{- range $name, $_ := .Values.etcdListeners -}}
  {{- $keyspaces = merge $keyspaces (dict $name (dict "etcd" true)) -}}
{{- end -}}
{{- $users := dict "root" (dict "roles" (list "root")) -}}
{{- range $name, $user := .Values.users -}}
  {{- $entry := pick $user "roles" -}}
  {{- if $user.passwordSecret -}}
    {{- $_ := set $entry "password-file" (print "passwords/" $name) -}}
  {{- end -}}
  {{- $_ := set $users $name $entry -}}
{{- end -}}
{{- toToml (dict "keyspaces" $keyspaces "roles" .Values.roles "users" $users) -}}
{{- end }}

{{/* The certificates to issue, by the suffixes of their Secrets. */}}
{{- define "quorate.certificates" -}}
{{- $hosts := concat (list "shared.quorate.internal" "localhost") (include "quorate.serviceHosts" . | splitList ",") -}}
{{- $hosts = append $hosts (print "*." (include "quorate.peersHost" .)) -}}
node-tls:
  commonName: shared.quorate.internal
  dnsNames: {{ concat $hosts .Values.tls.extraDnsNames | toJson }}
  ipAddresses: {{ concat (list "127.0.0.1" "::1") .Values.tls.extraIpAddresses | toJson }}
root-tls:
  commonName: root
{{- if .Values.monitoring.serviceMonitor.enabled }}
metrics-tls:
  commonName: quorate-metrics
{{- end }}
{{- range $user, $entry := .Values.users }}
{{- if $entry.certificate }}
user-{{ $user }}-tls:
  commonName: {{ quote $user }}
{{- end }}
{{- end }}
{{- end }}
