#!/bin/sh
# Download every package that the image's build needs from PyPI.
#
#     deploy/offline/fetch-wheels.sh [DIRECTORY] [PYTHON_VERSION]
#
# DIRECTORY is deploy/offline/wheels by default; PYTHON_VERSION is that of the base image, 3.15 by
# default. PIP names the pip to use (it must be 23 or newer).
set -eu

here=$(cd "$(dirname "$0")" && pwd)
directory=${1:-$here/wheels}
version=${2:-3.15}
pip=${PIP:-pip3}

requirements=$(mktemp)
trap 'rm -f "$requirements"' EXIT
# List the dependencies and the build tools. PySyncObj has no wheel, so it is fetched separately.
python3 - "$here/../../pyproject.toml" >"$requirements" <<'PYTHON'
import sys, tomllib

with open(sys.argv[1], "rb") as file:
    found = tomllib.load(file)
wanted = [*found["project"]["dependencies"], *found["build-system"]["requires"]]
print("\n".join([*(each for each in wanted if not each.startswith("pysyncobj")), "setuptools", "wheel"]))
PYTHON
pysyncobj=$(sed -n 's/^ *"\(pysyncobj==[^"]*\)",$/\1/p' "$here/../../pyproject.toml")

"$pip" download --quiet --dest "$directory" --python-version "$version" \
    --only-binary=:all: --requirement "$requirements" --constraint "$here/../requirements.txt"
"$pip" download --quiet --dest "$directory" --no-deps --no-binary=pysyncobj "$pysyncobj"
echo "fetched into $directory"
