#!/bin/sh
# Synchronise the triggers of the function app with the resource id $APP_ID until it lists both functions, or fail.
# Publishing does this once, possibly before the package has loaded: github.com/Azure/azure-functions-host/issues/10169
set -eu

attempts=20
pause_seconds=30
api='api-version=2024-11-01'

# Succeed if both functions are registered, and otherwise set `cause`.
synchronise() {
  if ! answer=$(az rest --method post --url "$APP_ID/host/default/sync?$api" --output none 2>&1); then
    cause="synchronising its triggers failed: $answer"
    return 1
  fi
  if ! answer=$(az rest --method get --url "$APP_ID/functions?$api" --query 'value[].name' --output tsv 2>&1); then
    cause="listing its functions failed: $answer"
    return 1
  fi
  for name in on_object on_timer; do
    if ! printf '%s\n' "$answer" | grep -qE "(^|/)${name}[[:space:]]*$"; then
      cause="it lacks $name, and lists: ${answer:-nothing}"
      return 1
    fi
  done
}

for attempt in $(seq "$attempts"); do
  if synchronise; then
    echo "on_object and on_timer are registered."
    exit 0
  fi
  case $cause in *AuthorizationFailed* | *"az login"*) break ;; esac # waiting does not help
  [ "$attempt" = "$attempts" ] || sleep "$pause_seconds"
done

host=$(az rest --method get --url "$APP_ID/hostruntime/admin/host/status?$api" --query '{state: state, errors: errors}' --output json 2>&1) || true
cat >&2 <<END
The app ${APP_ID##*/} is published, but its functions may never run: $cause
Its host reports: $host
If the package fails to import, the table AppExceptions of the Log Analytics workspace ${APP_ID##*/} has the error.
Fix the cause, and apply again.
END
exit 1
