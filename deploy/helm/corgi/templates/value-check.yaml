{{- /* Refuses misspelled values. NOTES.txt lists the other unknown ones. */}}
{{- $_ := include "corgi.unknownValues" (list (.Files.Get "value-names.yaml" | fromYaml) "" .Values) }}
