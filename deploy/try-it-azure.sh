#!/bin/sh
# Try fedbucket in one Azure subscription: a parent and one client with made-up data, who train a model in three rounds.
#
#     deploy/try-it-azure.sh SUBSCRIPTION [REGION]   takes half an hour, nearly all of it waiting; default: swedencentral
#     deploy/try-it-azure.sh SUBSCRIPTION destroy    removes all of it
set -eu
cd "$(dirname "$0")/.."
account=${1:?"usage: deploy/try-it-azure.sh SUBSCRIPTION [REGION | destroy]"}
cloud=azure
example=infra/examples/try-it-azure
default_region=swedencentral
. deploy/steps.sh

check() {
  need az terraform python3
  az account get-access-token --output none 2>/dev/null ||
    stop "You are not logged in, or your login has expired. Type: az login"
  az account show --subscription "$account" --output none 2>/dev/null ||
    stop "You see no subscription $account. This lists those that you see: az account list --output table"
}

# Before 2.87, publishing repeats its health check for ever, because the app denies all requests.
check_version() {
  version=$(az version --query '"azure-cli"' --output tsv)
  echo "$version" | awk -F. '{ exit !($1 * 1000 + $2 >= 2087) }' ||
    stop "Expected the Azure CLI 2.87 or later, got $version, which never finishes publishing. Type: az upgrade"
}

upload() {
  az storage blob upload --auth-mode login --account-name "$1" --container-name data --name hospital-a.csv \
    --file "$work/made-up/data/hospital-a.csv" --overwrite --output none
}

check
ARM_SUBSCRIPTION_ID=$(az account show --subscription "$account" --query id --output tsv)
export ARM_SUBSCRIPTION_ID TF_VAR_subscription_id="$ARM_SUBSCRIPTION_ID"
if [ "${2:-}" = destroy ]; then
  destroy
  say "Nothing stays but the services that were turned on."
  exit
fi
check_version
choose_region "${2:-}"
prepare
logs="Application Insights client$suffix in the portal, table traces"
install
say "Fetching PyTorch and the rest for the client's package: 5 minutes."
deploy/azure-libraries.sh "$work/libraries"
package --libraries "$work/libraries"
say "Making buckets, rights and functions: 15 minutes."
apply
parent=$(output -raw parent)
data=$(output -raw data)
say "Uploading the made-up data."
again upload "$data"
agree "az://$data/data/hospital-a.csv"
say "Telling the client's functions what it agrees to: 5 minutes."
apply
begin
finish
