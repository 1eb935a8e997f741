"""The fields of a card that section 8.4.1 of A2A signs.

`CARD_FIELDS` repeats `AgentCard` of a2a.proto, version 1.0.

A field with its default value is omitted, unless it is required or has the keyword `optional`.
Unknown fields stay as they are.
"""

from typing import Any, Final, NamedTuple


class _Field(NamedTuple):
    # None: the field stays with each value, as `optional` fields and messages do
    default: object = None
    is_required: bool = False
    # the type of the value, of each item of a list, or of each value of a map
    message: dict[str, _Field] | None = None
    is_map: bool = False


_PRESENT: Final = _Field()
_TEXT: Final = _Field("")
_FLAG: Final = _Field(default=False)
_LIST: Final = _Field([])
_REQUIRED_TEXT: Final = _Field("", is_required=True)
_REQUIRED_LIST: Final = _Field([], is_required=True)


def _message(**fields: _Field) -> _Field:
    return _Field(message=fields)


def _repeated(**fields: _Field) -> _Field:
    return _Field([], message=fields)


def _map(**fields: _Field) -> _Field:
    return _Field({}, message=fields, is_map=True)


def _required(field: _Field) -> _Field:
    return field._replace(default={} if field.default is None else field.default, is_required=True)


_SCOPES: Final = _Field({})
_FLOW: Final = {"tokenUrl": _REQUIRED_TEXT, "refreshUrl": _TEXT, "scopes": _required(_SCOPES)}
_FLOWS: Final = _message(
    authorizationCode=_message(authorizationUrl=_REQUIRED_TEXT, pkceRequired=_FLAG, **_FLOW),
    clientCredentials=_message(**_FLOW),
    deviceCode=_message(deviceAuthorizationUrl=_REQUIRED_TEXT, **_FLOW),
    implicit=_message(authorizationUrl=_TEXT, refreshUrl=_TEXT, scopes=_SCOPES),
    password=_message(tokenUrl=_TEXT, refreshUrl=_TEXT, scopes=_SCOPES),
)
_SCHEMES: Final = _map(
    apiKeySecurityScheme=_message(description=_TEXT, location=_REQUIRED_TEXT, name=_REQUIRED_TEXT),
    httpAuthSecurityScheme=_message(description=_TEXT, scheme=_REQUIRED_TEXT, bearerFormat=_TEXT),
    oauth2SecurityScheme=_message(
        description=_TEXT, flows=_required(_FLOWS), oauth2MetadataUrl=_TEXT
    ),
    openIdConnectSecurityScheme=_message(description=_TEXT, openIdConnectUrl=_REQUIRED_TEXT),
    mtlsSecurityScheme=_message(description=_TEXT),
)
_REQUIREMENTS: Final = _repeated(schemes=_map(list=_LIST))
_INTERFACES: Final = _repeated(
    url=_REQUIRED_TEXT, protocolBinding=_REQUIRED_TEXT, tenant=_TEXT, protocolVersion=_REQUIRED_TEXT
)
_CAPABILITIES: Final = _message(
    streaming=_PRESENT,
    pushNotifications=_PRESENT,
    extensions=_repeated(uri=_TEXT, description=_TEXT, required=_FLAG, params=_PRESENT),
    extendedAgentCard=_PRESENT,
)
_SKILLS: Final = _repeated(
    id=_REQUIRED_TEXT,
    name=_REQUIRED_TEXT,
    description=_REQUIRED_TEXT,
    tags=_REQUIRED_LIST,
    examples=_LIST,
    inputModes=_LIST,
    outputModes=_LIST,
    securityRequirements=_REQUIREMENTS,
)
CARD_FIELDS: Final = {
    "name": _REQUIRED_TEXT,
    "description": _REQUIRED_TEXT,
    "supportedInterfaces": _required(_INTERFACES),
    "provider": _message(url=_REQUIRED_TEXT, organization=_REQUIRED_TEXT),
    "version": _REQUIRED_TEXT,
    "documentationUrl": _PRESENT,
    "capabilities": _required(_CAPABILITIES),
    "securitySchemes": _SCHEMES,
    "securityRequirements": _REQUIREMENTS,
    "defaultInputModes": _REQUIRED_LIST,
    "defaultOutputModes": _REQUIRED_LIST,
    "skills": _required(_SKILLS),
    "iconUrl": _PRESENT,
}


def with_presence(card: dict[str, Any], *, adds_required: bool = False) -> Any:
    """The card as the specification signs it.

    `adds_required`: also with required fields that it lacks, as empty values.
    """
    return _of_message(card, CARD_FIELDS, adds_required=adds_required)


def _of_message(value: Any, fields: dict[str, _Field], *, adds_required: bool) -> Any:
    if not isinstance(value, dict):
        return value
    kept = {
        name: field.default
        for name, field in fields.items()
        if field.is_required and (adds_required or name in value)
    }
    for name, each in value.items():
        field = fields.get(name)
        if field is None:
            kept[name] = each
        elif each is not None and not (each == field.default and type(each) is type(field.default)):
            kept[name] = _of_field(each, field, adds_required=adds_required)
    return kept


def _of_field(value: Any, field: _Field, *, adds_required: bool) -> Any:
    if field.message is None:
        return value
    if isinstance(value, list):
        return [_of_message(each, field.message, adds_required=adds_required) for each in value]
    if field.is_map and isinstance(value, dict):
        return {
            name: _of_message(each, field.message, adds_required=adds_required)
            for name, each in value.items()
        }
    return _of_message(value, field.message, adds_required=adds_required)
