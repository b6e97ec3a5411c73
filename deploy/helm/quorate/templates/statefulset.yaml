{{- $name := include "quorate.name" . }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "quorate.metadata" (list . "") | nindent 2 }}
  annotations:
    quorate/replicas: {{ quote .Values.replicas }}
    quorate/secret-keys: "{{ .Values.clusterSecret.key }},{{ .Values.clusterSecret.acceptKey }}"
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No pod becomes ready without a quorum.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "quorate.nodeSelector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "quorate.labels" (list . (include "quorate.nodeSelector" . | fromYaml) .Values.podLabels) | nindent 8 }}
      annotations:
        # Not in a ConfigMap, from which a bad setting would reach pods that the rollout has spared.
        quorate/config: | {{- include "quorate.nodeToml" . | trim | nindent 10 }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 60
      {{- if or .Values.nodeAffinity (ne .Values.spread.hosts "none") }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- if eq .Values.spread.hosts "required" }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "quorate.nodeSelector" . | nindent 18 }}
        {{- else if eq .Values.spread.hosts "preferred" }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "quorate.nodeSelector" . | nindent 20 }}
        {{- end }}
      {{- end }}
      {{- if ne .Values.spread.zones "none" }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- include "quorate.nodeSelector" . | nindent 14 }}
      {{- end }}
      containers:
        - name: kvnode
          {{- include "quorate.container" . | nindent 10 }}
          args: [start]
          # The later source wins.
          envFrom:
            - configMapRef: {name: {{ $name }}-founders}
            - configMapRef: {name: {{ $name }}-formed, optional: true}
          env:
            - {name: QUORATE_CONFIG, value: /etc/quorate/config/node.toml}
            # The root of a volume belongs to root, and may contain lost+found.
            - {name: QUORATE_DATA_DIR, value: /data/node}
            - name: QUORATE_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: QUORATE_ROLLOUT_ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['controller-revision-hash']"}
            {{- if .Values.holdClusterVersion }}
            # An older image only warns about an unknown variable, but rejects an unknown key.
            - {name: QUORATE_HOLD_CLUSTER_VERSION, value: "true"}
            {{- end }}
            - name: QUORATE_ADVERTISE
              value: $(QUORATE_NAME).{{ include "quorate.peersHost" . }}:7501
            - name: QUORATE_ADVERTISE_CLIENT
              value: $(QUORATE_NAME).{{ include "quorate.peersHost" . }}:7401
            - name: ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['{{ .Values.spread.zoneLabel }}']"}
            - name: QUORATE_LOCALITY
              value: {{ .Values.config.locality | default "zone=$(ZONE)" | quote }}
            # For kvctl under `kubectl exec`.
            - {name: KVCTL_ENDPOINTS, value: "127.0.0.1:7401"}
            {{- if .Values.tls.enabled }}
            {{- include "quorate.rootEnv" . | nindent 12 }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: client, containerPort: 7401}
            - {name: peer, containerPort: 7501}
            - {name: metrics, containerPort: 7451}
            {{- if .Values.http.enabled }}
            - {name: console, containerPort: 7480}
            {{- end }}
            {{- range .Values.etcdListeners }}
            - {name: etcd-{{ . }}, containerPort: {{ . }}}
            {{- end }}
          # A rollout stops the next pod as soon as this passes, so /servingz would not be enough.
          # Images before 0.3.0 ignore the parameter.
          readinessProbe:
            httpGet: {path: "/caughtupz?serving=true", port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 4
          livenessProbe:
            httpGet: {path: /livez, port: metrics, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 4
            failureThreshold: 6
          # Lets the Service drop the pod before it refuses connections.
          lifecycle:
            preStop:
              sleep: {seconds: 3}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/quorate/config, readOnly: true}
            - {name: secret, mountPath: /etc/quorate/secret, readOnly: true}
            {{- if .Values.tls.enabled }}
            - {name: node, mountPath: /etc/quorate/node, readOnly: true}
            - {name: root, mountPath: /etc/quorate/root, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          downwardAPI:
            items:
              - path: node.toml
                fieldRef: {fieldPath: "metadata.annotations['quorate/config']"}
        - name: secret
          secret:
            secretName: {{ .Values.clusterSecret.existingSecret | default (print $name "-secret") }}
            defaultMode: 0440
        {{- if .Values.tls.enabled }}
        {{- range list "node" "root" }}
        - name: {{ . }}
          secret:
            secretName: {{ include "quorate.tlsSecret" (list $ .) }}
            defaultMode: 0440
        {{- end }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
