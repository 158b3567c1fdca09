#!/bin/sh
# Plays gcloud, az, terraform, python3, pip, fedbucket and sleep, by the name that it is called by. It writes down the
# call, fails where $FAILS is a part of it ("PART:2" for the first two times) with the
# message $SAYS, except for the first $SUCCEEDS times, and answers as the tool would.
call="${0##*/} $*"
printf '%s\n' "$call" >>"$STAND_INS/calls"

part=${FAILS%:*}
if [ -n "$part" ] && [ "$call" != "${call#*"$part"}" ]; then
  times=$(grep -cF -e "$part" "$STAND_INS/calls")
  [ "$FAILS" != "$part" ] && [ "$times" -gt "${FAILS##*:}" ] || [ "$times" -le "${SUCCEEDS:-0}" ] || { echo "${SAYS:-}" >&2 && exit 1; }
fi

case $call in
  *" output -raw parent") echo "$PARENT" ;;
  *" output -raw data") echo "$DATA" ;;
  *" output -json card") echo '{"inbox": null}' ;;
  "terraform "*" apply "* | "terraform "*" destroy "*) echo "$TF_VAR_region $TF_VAR_location" >"$STAND_INS/region" ;;
  "terraform "*" init "*) mkdir -p "$TF_DATA_DIR" && touch "$TF_VAR_folder/terraform.tfstate" ;;
  "gcloud config get-value account") echo me@hospital.example ;;
  "gcloud billing projects describe "*) echo "$BILLING" ;;
  "gcloud scheduler locations list "*) printf '%s\n' europe-west1 north1 south2 ;;
  "az version "*) echo "${AZ_VERSION:-2.87.0}" ;;
  "az account show "*" --query id "*) echo 00000000-0000-4000-8000-000000000000 ;;
  "python3 -m venv "*) mkdir -p "$3/bin" && ln -s "$STAND_INS/pip" "$3/bin/pip" && ln -s "$STAND_INS/python" "$3/bin/python" ;;
  "pip install "*) ln -s "$FEDBUCKET" "${0%/*}/fedbucket" ;;
  "fedbucket new "*) mkdir "$2" && echo "rounds = 20" >"$2/federation.toml" ;;
  "fedbucket settings "*) echo 5e77 >&2 ;;
  "fedbucket status "*) echo "trial: finished after 3 rounds" ;;
  "fedbucket doctor "*) printf '%s\n' "ok     timer trigger" "WRONG  alerts  off" "${FINDS:-}" && exit 1 ;;
  "fedbucket verify "*) [ -z "${SIGNAL:-}" ] || kill -s "$SIGNAL" 0 ;; # the trial has its own process group
  "gcloud logging read "* | "az rest "*) echo "${LOGGED:-}" ;;
  "terraform "*" version") echo "Terraform v1.15.5" ;;
  "python deploy/round_times.py "*) if [ -n "$PLAY" ]; then "$PYTHON" "$@"; else echo "round 1: 42 s"; fi ;;
  "sleep 60") [ -z "$PLAY" ] || "$PYTHON" "$PLAY" "$TF_VAR_folder/client.toml" ;;
esac
