#!/bin/sh
# Plays gcloud, az, terraform, python3, pip, fedbucket and sleep, by the name that it is called by. It writes down the
# call, fails where $FAILS is a part of it ("PART:2" for the first two times) with the
# message $SAYS, and answers as the tool would.
call="${0##*/} $*"
printf '%s\n' "$call" >>"$STAND_INS/calls"

part=${FAILS%:*}
if [ -n "$part" ] && [ "$call" != "${call#*"$part"}" ]; then
  times=$(grep -cF -e "$part" "$STAND_INS/calls")
  [ "$FAILS" != "$part" ] && [ "$times" -gt "${FAILS##*:}" ] || { echo "${SAYS:-}" >&2 && exit 1; }
fi

# With $PLAY, the real fedbucket runs on an emulated bucket.
case ${PLAY:+$call} in
  "terraform "*" output -raw bucket") ;;
  "terraform "*) exec "$PYTHON" -IS "${PLAY%/*}/../terraform_stand_in.py" "$@" ;;
  "gcloud storage buckets create "*) exec "$PYTHON" "$PLAY" bucket "$4" ;;
  "sleep "*) exec "$PYTHON" "$PLAY" timers "$XDG_STATE_HOME/.." ;;
  "fedbucket doctor "*) ;;
  "fedbucket "*) exec "$PYTHON" -m fedbucket "$@" ;;
esac

case $call in
  *" output -raw bucket") echo gs://parent ;;
  "terraform "*" destroy "*) echo "$TF_VAR_region $TF_VAR_location" >"$STAND_INS/region" ;;
  "fedbucket invite "* | "fedbucket join "*)
    options=${call##* --region }
    echo "${options%% *}" >"$STAND_INS/region"
    echo "    bucket = \"state-of-${PWD##*/}\"" >cloud/backend.tf
    if [ "$1" = join ]; then echo '  "data_container": "tables/data",'; fi >cloud/fedbucket.auto.tfvars.json
    ;;
  "fedbucket admit") echo "fingerprint: 5e77" ;;
  "gcloud config get-value account") echo me@hospital.example ;;
  "gcloud billing projects describe "*) echo "$BILLING" ;;
  "gcloud scheduler locations list "*) printf '%s\n' europe-west1 north1 south2 ;;
  "az version "*) echo "${AZ_VERSION:-2.87.0}" ;;
  "az account show "*" --query id "*) echo 00000000-0000-4000-8000-000000000000 ;;
  "python3.14 -m venv "*) mkdir -p "$3/bin" && ln -s "$STAND_INS/pip" "$3/bin/pip" && ln -s "$STAND_INS/python" "$3/bin/python" ;;
  "pip install "*) ln -s "$FEDBUCKET" "${0%/*}/fedbucket" ;;
  "fedbucket status") echo "trial: finished after 3 rounds" ;;
  "fedbucket doctor "*) printf '%s\n' "ok     timer trigger" "WRONG  alerts  off" "${FINDS:-}" && exit 1 ;;
  "fedbucket verify") [ -z "${SIGNAL:-}" ] || kill -s "$SIGNAL" 0 ;; # the trial has its own process group
  "gcloud logging read "* | "az rest "*) echo "${LOGGED:-}" ;;
  "terraform"*" version") echo "${TERRAFORM_SAYS:-Terraform v1.15.5}" ;;
  "terraform "*" state pull") echo "${STATE:-}" ;;
  "az account show --query tenantId "*) echo "${DEFAULT_TENANT:-}" ;;
  "python deploy/round_times.py "*) if [ -n "$PLAY" ]; then "$PYTHON" "$@"; else echo "round 1: 42 s"; fi ;;
esac
