{{/* A Python program whose arguments are the worker's command. */}}
{{- define "raftq.declareProgram" -}}
import argparse, contextlib, importlib, os, subprocess, sys
command = [*sys.argv[1:], "--declare-only"]
usage = ["raftq", "worker", "--declare-only", "--help"]
if subprocess.run(usage, capture_output=True).returncode == 0:
    os.execvp("raftq", command)
# Versions before 0.3.0 lack that option. Their limits are stored when a worker starts.
import raftq
for module in ("worker.finding", "worker.apps.loading", "app.application.loading"):
    with contextlib.suppress(ModuleNotFoundError):
        load_app = importlib.import_module(f"raftq.{module}").load_app
parser = argparse.ArgumentParser()
parser.add_argument("--include", "-I", action="append", default=[command[2]])
app = load_app(",".join(parser.parse_known_args()[0].include))
print("changed schedules:", app.sync_schedules())
if hasattr(app, "sync_bindings"):
    app.sync_bindings()
{{- end }}

{{- range $key, $worker := include "raftq.workers" . | fromJson }}
{{- $scalesToZero := and $worker.keda.enabled (not $worker.keda.minReplicas) }}
{{- if and $scalesToZero (dig "declare" true $worker.keda) (not (has "0" (toStrings $.Values.maintenance))) }}
{{- $pod := include "raftq.workerPod" (list $ $key $worker "declare") | nindent 2 }}
---
# KEDA starts no worker without demand, so this Job declares the App's schedules and subscriptions.
{{ include "raftq.job" (list $ (printf "%s-declare" $key) (print "backoffLimit: 20\ntemplate:" $pod) $.Release.Revision) }}
{{- end }}
{{- end }}
