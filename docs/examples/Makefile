# Installs one back end's dependencies, generates its client, and compiles it.
#
#   make python|typescript|go HOLDFAST=path/to/holdfast

HOLDFAST ?= ../..
OPENAPI := $(abspath $(HOLDFAST))/docs/reference/openapi.json
PROTO := $(abspath $(HOLDFAST))/proto/proto
PROTOC ?= protoc

.PHONY: python typescript go

python:
	@python3 -c 'import sys; sys.version_info >= (3, 15) or sys.exit("this example needs Python 3.15 or newer")'
	python3 -m venv python/venv
	python/venv/bin/pip install --quiet --disable-pip-version-check --requirement python/requirements.txt
	cd python && PATH="$$PWD/venv/bin:$$PATH" openapi-python-client generate --path '$(OPENAPI)' \
		--meta none --output-path holdfast --overwrite --fail-on-warning

typescript:
	cd typescript && npm ci --ignore-scripts --no-audit --no-fund
	cd typescript && npx openapi-typescript '$(OPENAPI)' --output holdfast.d.ts
	cd typescript && node_modules/typescript-7/bin/tsc

go:
	cd go && go build -o bin/ tool
	cd go && PATH="$$PWD/bin:$$PATH" $(PROTOC) -I '$(PROTO)' holdfast/node/v1/node.proto \
		--go_out=paths=source_relative:. --go-grpc_out=paths=source_relative:.
	cd go && go vet . && go build -o bin/backend .
