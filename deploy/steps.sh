# shellcheck shell=sh disable=SC2154,SC2034
# The steps that try-it.sh and try-it-azure.sh share. A script sets `cloud`, `account` (its project or subscription) and
# `example` (its Terraform) and `default_region`, and later `parent` (the bucket's URL) and `logs` (the command that shows the functions' logs).
# For the report, it defines `print_cli_version` and `read_function_errors`.

script="deploy/${0##*/}"
work="$PWD/runs/try-it-$account"                 # all that a trial keeps on this machine: packages, settings, Terraform's state
torch_index=https://download.pytorch.org/whl/cpu # PyTorch's builds for CPUs: those on PyPI include several GB of CUDA

quoted_account=$account # for the commands that are printed: a subscription's name may have spaces
case $account in
  *[!A-Za-z0-9._:-]*) quoted_account="'$(printf '%s\n' "$account" | sed "s/'/'\\\\''/g")'" ;;
esac

# The steps set these, and the report reads them.
parent='' region='' suffix='' organisation='' has_applied=''
. deploy/report.sh

say() { printf '\n[%s] %s\n' "$(date +%H:%M)" "$*"; }

stop() {
  printf '\n%s\n' "$*" >&2
  exit 1
}

# choose_region [REGION]: set `region`. A trial keeps its region, because another one would replace everything.
choose_region() {
  saved_region=$(cat "$work/region" 2>/dev/null) || saved_region=
  # A trial from before the region was recorded has it in its Terraform state.
  [ -n "$saved_region" ] || saved_region=$(sed -n 's/^ *"location": "\([A-Za-z0-9-]*\)".*/\1/p' "$work/terraform.tfstate" 2>/dev/null | head -n 1 | tr '[:upper:]' '[:lower:]')
  region=${1:-${saved_region:-$default_region}}
  case $region in
    *[!a-z0-9-]* | -*) stop "$region is not a region. Expected a name such as $default_region, or the word destroy." ;;
  esac
  [ -z "$saved_region" ] || [ "$saved_region" = "$region" ] ||
    stop "This trial is in $saved_region. To move it to $region, remove it first: $script $quoted_account destroy"
  export TF_VAR_region="$region" TF_VAR_location="$region"
}

need() {
  for tool; do
    command -v "$tool" >/dev/null || stop "$tool is missing. Install it, and type the same command again."
  done
}

# retry COMMAND...: new permissions take minutes to propagate. The command must be safe to repeat.
retry() {
  for pause in 30 60 120 240; do
    "$@" && return
    say "That failed, maybe because a new permission has not propagated yet. Retrying in $pause seconds."
    sleep "$pause"
  done
  "$@"
}

prepare() {
  mkdir -p "$work"
  [ -s "$work/suffix" ] || od -An -N3 -tx1 /dev/urandom | tr -d ' \n' >"$work/suffix"
  echo "$region" >"$work/region"
  suffix=$(cat "$work/suffix")
  export PATH="$work/venv/bin:$PATH" TF_DATA_DIR="$work/terraform" TF_VAR_folder="$work" TF_VAR_suffix="$suffix"
}

explain_leftovers() {
  printf '\nStopped. What was made so far is still there, and may cost a little.
  to resume:        %s %s
  to remove it all: %s %s destroy\n' "$script" "$quoted_account" "$script" "$quoted_account" >&2
}

install() {
  [ ! -x "$work/venv/bin/fedbucket" ] || return 0
  say "Installing fedbucket into $work/venv: 2 minutes."
  python3 -c 'import sys; sys.exit(sys.version_info < (3, 11))' || stop "python3 is too old: fedbucket needs Python 3.11."
  python3 -m venv "$work/venv"
  "$work/venv/bin/pip" install --quiet --constraint constraints.txt --extra-index-url "$torch_index" \
    --editable ".[client,$cloud,report]"
}

# package OPTIONS: build the functions' packages, with a task and synthetic data from `fedbucket new`.
package() {
  say "Writing a task, synthetic data and the functions' packages: seconds."
  [ -d "$work/made-up" ] || fedbucket new "$work/made-up"
  fedbucket package "$cloud" --out "$work" --task "$work/made-up/task.py" "$@"
  [ -f "$work/client.toml" ] || printf 'id = "hospital-a"\ndata = "none yet"\n' >"$work/client.toml" # agrees to nothing
}

apply() {
  terraform -chdir="$example" init -input=false -backend-config="path=$work/terraform.tfstate"
  has_applied=yes
  retry apply_once
}

# A refused login or region is not retried: waiting does not help. Azure gives both the same error code.
apply_once() {
  terraform -chdir="$example" apply -input=false -auto-approve -no-color 2>"$work/errors" && return
  cat "$work/errors" >&2
  stop_if_sharing_is_restricted
  ! grep -q 'register\.sh' "$work/errors" ||
    stop "Azure has not registered the functions, for the reason above. Fix it, and type the same command again."
  ! grep -qiE '\bMFA|multi-?factor' "$work/errors" ||
    stop "Azure requires a login with multi-factor authentication (MFA).
Run az logout, then az login with your second factor, and type the same command again."
  ! grep -qE 'RequestDisallowedByAzure|constraints/gcp.resourceLocations' "$work/errors" ||
    stop "The region $region does not accept $account (it is closed to new customers, or a policy excludes it).
Remove the trial, then start it in another region: $script $quoted_account REGION"
  ! grep -qiE 'free ?trial' "$work/errors" ||
    stop "A free trial account cannot run the functions. Upgrade it to pay-as-you-go, and type the same command again."
  ! grep -q 'RedundancyConfigurationNotAvailableInRegion' "$work/errors" ||
    stop "The region $region has no availability zones, which the storage needs.
Remove the trial, then start it in another region: $script $quoted_account REGION"
  return 1
}

# Terraform wraps its messages, so the lines are joined first.
stop_if_sharing_is_restricted() {
  ! tr -cs 'A-Za-z' ' ' <"$work/errors" | grep -qE 'allowedPolicyMember|permitted (customer|organization)' ||
    stop "Your organisation's policy of domain-restricted sharing refused a role, and waiting does not help.
Ask its administrator to exempt $account from iam.allowedPolicyMemberDomains or iam.managed.allowedPolicyMembers,
and type the same command again."
}

deploy() {
  say "Creating buckets, permissions and functions: 15 minutes, more in a new account."
  apply
  parent=$(output -raw parent)
  data=$(output -raw data)
}

output() { terraform -chdir="$example" output "$@"; }

# agree DATA: write the study's settings, and a client.toml that agrees to them.
agree() {
  settings="$work/federation.toml"
  rm -rf "$work/trial" "$work/cards"
  mkdir "$work/cards"
  output -json card >"$work/cards/hospital-a.json"
  fedbucket new "$work/trial" --deployed "$work/cards"
  sed 's/^rounds = .*/rounds = 3/' "$work/trial/federation.toml" >"$settings"
  printf '\n[metrics]\nshare = "open"\n' >>"$settings"
  sha256=$(fedbucket settings "$settings" 2>&1 >/dev/null) || stop "$sha256"
  cat >"$work/client.toml" <<END
id = "hospital-a"
data = "$1"

[[agreement]]
federation = "trial"
task = "task.py"
parent = "$parent"
settings_sha256 = "$sha256"
share_metrics = true
END
}

start_study() {
  say "Starting the study."
  retry fedbucket start "$settings" --parent "$parent" --task "$work/made-up/task.py"
}

train() {
  say "Three rounds: 5 minutes. If an event is lost, a timer resumes the study within ten minutes."
  for minute in $(seq 40); do
    study_status=$(fedbucket status --parent "$parent") || stop "$study_status"
    say "$study_status"
    case $study_status in *" after "*) break ;; esac
    [ "$minute" -lt 40 ] || stop "$study_status
The study has not finished. Check the functions' logs: $logs"
    sleep 60
  done
}

verify() {
  verdict=$(fedbucket verify --parent "$parent") || stop "$verdict"
  echo "$verdict"
}

# run_study DATA: the steps after the first apply.
run_study() {
  step "agree to the study" agree "$1"
  say "Deploying the site's agreement to its functions: 5 minutes."
  step "deploy the agreement" apply
  step "start the study" start_study
  step "train three rounds" train
  step "verify the models" verify
  step "write the study's page" fedbucket report --parent "$parent" --out "$work/report.html"
  say "Done. The study's page is $work/report.html
  to remove it all: $script $quoted_account destroy"
}

destroy() {
  [ -f "$work/terraform.tfstate" ] || stop "There is nothing to remove: this machine has no trial of $account."
  choose_region
  say "Removing all that was made in $account: 10 minutes."
  prepare
  terraform -chdir="$example" destroy -input=false -auto-approve
  rm -r "$work"
}
