"""moto, and what it lacks for node.yaml: generated secrets, signals, and policies with resources and conditions."""

# mypy: disable-error-code="import-untyped,import-not-found,misc"
import io
import json
import logging
import secrets
import threading
import warnings
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qs

from machines import until
from moto.cloudformation.models import CloudFormationBackend, cloudformation_backends
from moto.cloudformation.parsing import clean_json
from moto.core.common_models import CloudFormationModel
from moto.elbv2.models import FakeLoadBalancer
from moto.moto_server.werkzeug_app import (
    DomainDispatcherApplication,
    create_backend_app,
)
from moto.rds.models import rds_backends
from moto.secretsmanager.models import secretsmanager_backends
from werkzeug.serving import make_server

ACCOUNT, REGION, STACK = "123456789012", "eu-central-1", "holdfast"
ADMINISTRATOR = "Administrator"
SECRETS = secretsmanager_backends[ACCOUNT][REGION]
TARGET_HEALTH = """<DescribeTargetHealthResponse><DescribeTargetHealthResult><TargetHealthDescriptions><member>
<TargetHealth><State>healthy</State></TargetHealth>
</member></TargetHealthDescriptions></DescribeTargetHealthResult></DescribeTargetHealthResponse>"""
Json = dict[str, Any]


class Secret(CloudFormationModel):
    __module__ = "moto.secretsmanager"  # moto takes the service from it.

    def __init__(self, name: str, length: int) -> None:
        SECRETS.create_secret(name, secrets.token_hex(length // 2), None, None, None, None, None, [], False)
        self.physical_resource_id = SECRETS.secrets[name].arn

    @staticmethod
    def cloudformation_type() -> str:
        return "AWS::SecretsManager::Secret"

    @staticmethod
    def cloudformation_name_type() -> str:
        return "Name"

    @classmethod
    def create_from_cloudformation_json(cls, name: str, resource: Json, *_: Any, **__: Any) -> Secret:
        return cls(name, resource["Properties"]["GenerateSecretString"]["PasswordLength"])


def create_balancer(name: str, resource: Json, *arguments: Any, **keywords: Any) -> Any:
    """moto ignores the property Type."""
    balancer = CREATE_BALANCER(name, resource, *arguments, **keywords)
    balancer.type = resource["Properties"]["Type"]
    return balancer


CREATE_BALANCER = FakeLoadBalancer.create_from_cloudformation_json
FakeLoadBalancer.create_from_cloudformation_json = create_balancer


def describe_resource(_backend: Any, _stack: str, name: str) -> tuple[Any, Any]:
    """moto's own search fails at the first resource of a type that it lacks, and its subnet groups have only a name."""
    found = stack().resource_map[name]
    identifier = getattr(found, "physical_resource_id", None) or found.name
    return stack(), SimpleNamespace(**vars(found) | {"physical_resource_id": identifier})


CloudFormationBackend.describe_stack_resource = describe_resource


def stack() -> Any:
    return cloudformation_backends[ACCOUNT][REGION].get_stack(STACK)


def resources(kind: str) -> dict[str, Json]:
    """The properties of all resources of that type, as moto resolves them under the current parameters."""
    known = stack().resource_map
    return {
        name: clean_json(resource["Properties"], known)
        for name, resource in stack().template_dict["Resources"].items()
        if resource["Type"] == f"AWS::{kind}"
        and ("Condition" not in resource or known.lazy_condition_map[resource["Condition"]])
    }


def physical(name: str) -> str:
    return str(stack().resource_map[name].physical_resource_id)


def set_parameters(**values: str) -> None:
    """Changes the parameters in place, because moto cannot update this stack."""
    known = stack().resource_map
    known.input_parameters.update(values)
    known.load_parameters()
    known.load_conditions()


def set_template(text: str, parameters: dict[str, str]) -> None:
    """Changes the template in place. `resources` then lists its new resources, though moto has not created them."""
    stack().template = text
    stack()._parse_template()
    known = stack().resource_map
    known._template = stack().template_dict
    known._resource_json_map = stack().template_dict["Resources"]
    set_parameters(**parameters)


def find_database_again(resource: str, identifier: str) -> None:
    """CloudFormation knows a database by its identifier, whereas moto's stack follows one that was renamed."""
    stack().resource_map._parsed_resources[resource] = rds_backends[ACCOUNT][REGION].databases[identifier]


def applies(statement: Json | None, action: str, resource: str, context: dict[str, str]) -> bool:
    def lists(patterns: str | list[str], value: str) -> bool:
        return any(fnmatchcase(value, pattern) for pattern in ([patterns] if isinstance(patterns, str) else patterns))

    if statement is None:
        return False
    conditions = statement.get("Condition", {})
    assert set(conditions) <= {"StringEquals", "Null"}, conditions
    return (
        lists(statement["Action"], action)
        and lists(statement["Resource"], resource)
        and all(context.get(key) == value for key, value in conditions.get("StringEquals", {}).items())
        and all((key not in context) == (value == "true") for key, value in conditions.get("Null", {}).items())
    )


def allowed(role: str, action: str, resource: str, context: dict[str, str]) -> bool:
    def matching(document: Json) -> list[Json]:
        return [each for each in document["Statement"] if applies(each, action, resource, context)]

    if matching(resources("S3::BucketPolicy")["SeedBucketPolicy"]["PolicyDocument"]):
        return False
    if action.startswith("kms:"):
        principal = {"AWS": stack().resource_map[role].arn}
        admitted = matching(resources("KMS::Key")["SealingKey"]["KeyPolicy"])
        if not any(each["Principal"] == principal for each in admitted):
            return False
    policies = resources("IAM::Policy").values()
    return any(matching(policy["PolicyDocument"]) for policy in policies if physical(role) in policy["Roles"])


def describe(service: str, request: Json, body: bytes) -> tuple[str, str, dict[str, str]]:
    """A request's action, resource and condition keys."""
    if service == "s3":
        method, arn = str(request["REQUEST_METHOD"]), "arn:aws:s3:::" + request["PATH_INFO"].strip("/")
        if "versions" in parse_qs(request["QUERY_STRING"], keep_blank_values=True):
            return "s3:ListBucketVersions", arn, {}
        action = {"GET": "s3:GetObject", "HEAD": "s3:GetObject", "PUT": "s3:PutObject"}.get(method, method)
        return action, arn, {"s3:if-none-match": "*"} if "HTTP_IF_NONE_MATCH" in request else {}
    if service in ("cloudformation", "elasticloadbalancing"):
        form = {key: values[0] for key, values in parse_qs(body.decode()).items()}
        return f"{service}:{form['Action']}", stack().stack_id if form.get("StackName") == STACK else "", form
    action, fields = f"{service}:{request['HTTP_X_AMZ_TARGET'].split('.')[1]}", json.loads(body)
    if service == "secretsmanager":
        return action, SECRETS.secrets[fields["SecretId"]].arn, {}
    context = {f"kms:EncryptionContext:{key}": value for key, value in fields.get("EncryptionContext", {}).items()}
    return action, fields["KeyId"], context


class Cloud:
    """Serves moto on port 443. A caller's access key is the name of its role in the template."""

    def __init__(self, address: str, certificate: Path, key: Path) -> None:
        logging.disable(logging.WARNING)
        warnings.filterwarnings("ignore", "Tried to parse")
        self.moto = DomainDispatcherApplication(create_backend_app)
        self.actions: list[str] = []
        self.signals: dict[str, tuple[str, str]] = {}
        self.healthy: Callable[[str, str], bool] = lambda _group, _instance: False
        server = make_server(address, 443, self.answer, threaded=True, ssl_context=(str(certificate), str(key)))
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def answer(self, request: Json, start: Any) -> Iterable[bytes]:
        role, _, _, service = request["HTTP_AUTHORIZATION"].split("Credential=")[1].split("/")[:4]
        if role != ADMINISTRATOR:
            body = b""
            if service != "s3":
                body = request["wsgi.input"].read(int(request["CONTENT_LENGTH"]))
                request["wsgi.input"] = io.BytesIO(body)
            action, resource, context = describe(service, request, body)
            if not allowed(role, action, resource, context):
                start("403 Forbidden", [("Content-Type", "application/x-amz-json-1.1")])
                message = f"{role} may not call {action} on {resource}"
                return [json.dumps({"__type": "AccessDeniedException", "message": message}).encode()]
            self.actions.append(action)
            if action == "cloudformation:SignalResource":
                self.signals[context["UniqueId"]] = (context["LogicalResourceId"], context["Status"])
                start("200 OK", [("Content-Type", "text/xml")])
                return [b"<SignalResourceResponse/>"]
            if action == "elasticloadbalancing:DescribeTargetHealth":
                # The answer waits, because the AWS CLI would ask again only after 15 seconds.
                target = context["TargetGroupArn"], context["Targets.member.1.Id"]
                until("the balancer uses the instance", lambda: self.healthy(*target))
                start("200 OK", [("Content-Type", "text/xml")])
                return [TARGET_HEALTH.encode()]
        answer: Iterable[bytes] = self.moto(request, start)
        return answer
