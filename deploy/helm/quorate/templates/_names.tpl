{{- define "quorate.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-quorate") (contains "quorate" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name -}}
{{- end }}

{{- define "quorate.clientHost" -}}
{{ include "quorate.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "quorate.peersHost" -}}
{{ include "quorate.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "quorate.releaseSelector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.nodeSelector" -}}
{{ include "quorate.releaseSelector" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* Takes the context and a suffix for the name. Ends with the labels, so that more can follow. */}}
{{- define "quorate.metadata" -}}
{{- $ := first . -}}
name: {{ include "quorate.name" $ }}{{ last . }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "quorate.releaseSelector" $ | nindent 2 }}
  app.kubernetes.io/version: {{ $.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $.Release.Service }}
{{- end }}

{{/* The name of a certificate's Secret. Takes the context and one of node, root and metrics. */}}
{{- define "quorate.tlsSecret" -}}
{{- $ := first . -}}
{{- if eq $.Values.tls.source "existing" -}}
{{- $key := print (last .) "Secret" -}}
{{- get $.Values.tls.existing $key | required (printf "tls.source=existing needs tls.existing.%s" $key) -}}
{{- else -}}
{{ include "quorate.name" $ }}-{{ last . }}-tls
{{- end -}}
{{- end }}

{{/* Every name of the two Services, separated by commas. */}}
{{- define "quorate.serviceHosts" -}}
{{- $name := include "quorate.name" . -}}
{{- $namespace := print "." .Release.Namespace -}}
{{- $hosts := list -}}
{{- range list "" $namespace (print $namespace ".svc") (print $namespace ".svc." .Values.clusterDomain) -}}
  {{- $hosts = concat $hosts (list (print $name .) (print $name "-peers" .)) -}}
{{- end -}}
{{- join "," $hosts -}}
{{- end -}}
