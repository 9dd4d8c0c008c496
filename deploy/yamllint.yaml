extends: default
rules:
  document-start: disable
  line-length: {max: 120}
  comments: {min-spaces-from-content: 1}
  braces: {max-spaces-inside: 0}
  octal-values: {forbid-implicit-octal: false}
  truthy: {check-keys: false}
# Templates are not YAML until Helm has rendered them.
ignore: |
  deploy/helm/raftq/templates/
