#!/bin/sh
# Install what a client's functions need into a folder, as Azure runs it: Python 3.14 on Linux, PyTorch without CUDA.
# Azure would do that itself, but gives it one minute, and PyTorch takes longer. If a task imports more than PyTorch,
# NumPy and SciPy, list those packages in the file REQUIREMENTS.
#
#     deploy/azure-libraries.sh FOLDER [REQUIREMENTS]
#     fedbucket package azure --task task.py --libraries FOLDER
#
# The additive table model needs no PyTorch (--tables), and pretrained encoders need more (--encoders):
#
#     deploy/azure-libraries.sh --tables FOLDER
#     fedbucket package azure --tables --libraries FOLDER
#
# The parent has its own libraries:
#
#     deploy/azure-libraries.sh --parent FOLDER
#     fedbucket package azure --parent-libraries FOLDER
set -eu
requirements="$(dirname "$0")/../azure_function/client/requirements.txt"
index=https://download.pytorch.org/whl/cpu
if [ "${1:-}" = --tables ]; then
  requirements="${requirements%.txt}-tables.txt" index=
  shift
elif [ "${1:-}" = --encoders ]; then
  requirements="${requirements%.txt}-encoders.txt"
  shift
elif [ "${1:-}" = --parent ]; then
  requirements="$(dirname "$0")/../azure_function/parent/requirements.txt" index=
  shift
fi
folder="${1:?"usage: deploy/azure-libraries.sh [--tables | --encoders | --parent] FOLDER [REQUIREMENTS]"}"
# Our requirements list every dependency. A task's requirements may not, so pip must then resolve them.
if [ $# -gt 1 ]; then
  set -- -r "$2"
else
  set -- --no-deps
fi
python3 -m pip install --quiet --disable-pip-version-check --upgrade --no-compile --only-binary :all: \
  --python-version 3.14 --platform manylinux_2_28_x86_64 --platform manylinux_2_17_x86_64 --platform manylinux2014_x86_64 \
  ${index:+--extra-index-url "$index"} --target "$folder" -r "$requirements" "$@"
