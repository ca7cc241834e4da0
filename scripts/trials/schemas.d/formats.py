"""For each format: a schema with every type and with references, its random events, and Confluent's serializers."""

import json
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from confluent_kafka.schema_registry import Schema, SchemaReference
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from stage import Stage
from values import Dice, Value, array, plain, record

FILES = Path(__file__).parent / "schemas"
# Without it, the clients ask for routes that only Confluent's own registry has.
BY_TOPIC = {"subject.name.strategy.type": "TOPIC"}

Serde = Callable[[Any, SerializationContext], Any]


class Format(ABC):
    # walpost's name and the registry's.
    name: str
    schema_type: str
    # The file of each schema, from the innermost reference to the event, with the name that the next refers to it by.
    files: list[tuple[str, str]]
    # More keys of [[outbox]].
    settings = ""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage

    def event_schema(self) -> Schema:
        """Registers the references, of which one is indirect."""
        references: list[SchemaReference] = []
        for file, name in self.files:
            schema = Schema((FILES / file).read_text(), self.schema_type, references)
            references = [self.stage.reference(name, schema)] if name else []
        return schema

    @abstractmethod
    def key_schema(self) -> Schema: ...

    @abstractmethod
    def small_schema(self, fields: dict[str, str]) -> Schema:
        """Makes a schema of a required field `n` and optional others, each a long, a string or a boolean."""

    @abstractmethod
    def key(self, number: int) -> Value: ...

    @abstractmethod
    def event(self, dice: Dice) -> Value: ...

    @abstractmethod
    def serializer(self, schema: Schema) -> Serde: ...

    @abstractmethod
    def deserializer(self, schema: Schema) -> Serde: ...

    def message(self, schema: Schema, native: Any) -> Any:
        """Turns a native value into what the serializers of a schema work with."""
        return native

    def number(self, message: Any) -> int:
        """Reads field `n` of a small schema."""
        return int(message["n"])


def customer(dice: Dice) -> Value:
    return record({"name": plain(dice.text()), "address": record({"zip": plain(dice.whole(32))})})


class Avro(Format):
    name, schema_type = "avro", "AVRO"

    def __init__(self, stage: Stage) -> None:
        super().__init__(stage)
        self.files = [("address.avsc", "geo.Address"), ("customer.avsc", "shop.Customer"), ("event.avsc", "")]

    def key_schema(self) -> Schema:
        return Schema('{"type": "long"}', "AVRO")

    def small_schema(self, fields: dict[str, str]) -> Schema:
        listed: list[object] = [{"name": "n", "type": fields["n"]}]
        listed += [{"name": name, "type": ["null", kind], "default": None} for name, kind in fields.items() if name != "n"]
        return Schema(json.dumps({"type": "record", "name": "Small", "fields": listed}), "AVRO")

    def key(self, number: int) -> Value:
        return Value(str(number), number, str(number))

    def tree(self, dice: Dice, depth: int) -> Value:
        return record({"children": array(dice.some(lambda: self.tree(dice, depth - 1)) if depth else [])})

    def event(self, dice: Dice) -> Value:
        branches = {
            "string": plain(dice.text()),
            "long": plain(dice.whole(64)),
            "shop.Card": record({"last_digits": plain(dice.whole(32))}),
            "shop.Transfer": record({"iban": plain(dice.text())}),
        }
        tag, branch = dice.choice(list(branches.items()))
        event = record({
            "flag": plain(dice.random() < 0.5),
            "small": plain(dice.whole(32)),
            "large": dice.long(),
            "single": dice.single(),
            "real": dice.double(),
            "text": plain(dice.text()),
            "blob": dice.blob(),
            "hash": dice.blob(4),
            "state": plain(dice.choice(["OPEN", "PAID"])),
            "price": dice.decimal(12, 2),
            "huge": dice.decimal(60, 20),
            "rate": dice.decimal(18, 6),
            "id": dice.uuid(),
            "day": dice.day(),
            "time_ms": dice.time_of_day(1000),
            "time_us": dice.time_of_day(1),
            "at_ms": dice.instant(1000),
            "at_us": dice.instant(1),
            "local_ms": dice.local(1000),
            "local_us": dice.local(1),
            "discount": dice.choice([plain(None), dice.decimal(4, 2)]),
            "payment": dice.choice([plain(None), branch, Value({tag: branch.given}, branch.native, branch.handed)]),
            "numbers": array(dice.some(dice.long)),
            "labels": record({dice.text(): value for value in dice.some(dice.double)}),
            "customer": customer(dice),
            "tree": self.tree(dice, 2),
            "currency": plain("EUR"),
        })
        # It has this default.
        del event.given["currency"]
        return event

    def serializer(self, schema: Schema) -> Serde:
        serializer: Serde = AvroSerializer(self.stage.registry, schema, conf=BY_TOPIC)
        return serializer

    def deserializer(self, schema: Schema) -> Serde:
        deserializer: Serde = AvroDeserializer(self.stage.registry, conf=BY_TOPIC)
        return deserializer


class JsonSchema(Format):
    name, schema_type = "json-schema", "JSON"

    def __init__(self, stage: Stage) -> None:
        super().__init__(stage)
        self.files = [("address.json", "address.json"), ("customer.json", "customer.json"), ("event.json", "")]

    def schema(self, keywords: dict[str, object]) -> Schema:
        return Schema(json.dumps({"$schema": "http://json-schema.org/draft-07/schema#", "title": "Small"} | keywords), "JSON")

    def key_schema(self) -> Schema:
        return self.schema({"type": "string"})

    def small_schema(self, fields: dict[str, str]) -> Schema:
        properties = {name: {"type": kind.replace("long", "integer")} for name, kind in fields.items()}
        return self.schema({"type": "object", "properties": properties, "required": ["n"], "additionalProperties": False})

    def key(self, number: int) -> Value:
        return plain(f'order "{number}"')

    def event(self, dice: Dice) -> Value:
        return record({
            "flag": plain(dice.random() < 0.5),
            "large": plain(dice.whole(64)),
            "real": plain(dice.uniform(-1e6, 1e6)),
            "text": plain(dice.choice([None, dice.text()])),
            "state": plain(dice.choice(["OPEN", "PAID"])),
            "at": plain(dice.instant(1).handed),
            "customers": array(dice.some(lambda: customer(dice))),
        })

    def serializer(self, schema: Schema) -> Serde:
        serializer: Serde = JSONSerializer(schema, self.stage.registry, conf=BY_TOPIC)
        return serializer

    def deserializer(self, schema: Schema) -> Serde:
        deserializer: Serde = JSONDeserializer(None, schema_registry_client=self.stage.registry, conf=BY_TOPIC)
        return deserializer


class Protobuf(Format):
    name, schema_type = "protobuf", "PROTOBUF"
    # It is not the file's first, so that its records have message indexes.
    settings = 'protobuf_message = "shop.Events.Event"'

    def __init__(self, stage: Stage) -> None:
        super().__init__(stage)
        self.files = [("address.proto", "address.proto"), ("customer.proto", "customer.proto"), ("event.proto", "")]
        self.classes: dict[str | None, Any] = {}

    def key_schema(self) -> Schema:
        return Schema('syntax = "proto3"; message Key { int64 id = 1; string region = 2; }', "PROTOBUF")

    def small_schema(self, fields: dict[str, str]) -> Schema:
        kinds = {"long": "int64", "boolean": "bool", "string": "string"}
        listed = " ".join(f"{kinds[kind]} {name} = {number};" for number, (name, kind) in enumerate(fields.items(), 1))
        return Schema(f'syntax = "proto3"; message Small {{ {listed} }}', "PROTOBUF")

    def key(self, number: int) -> Value:
        key = {"id": number, "region": "eu"}
        return Value(json.dumps(key), key, json.dumps(key, separators=(",", ":")))

    def event(self, dice: Dice) -> Value:
        at, price, state, millis, free = dice.instant(1), dice.decimal(40, 4), dice.randrange(2), dice.randint(1, 999), dice.text()
        since = at.native - datetime(1970, 1, 1, tzinfo=UTC)
        unscaled = int(f"{price.native:f}".replace(".", ""))
        wrapped, blob = dice.long(), dice.blob()
        fields = {
            "flag": plain(dice.random() < 0.5),
            **{name: plain(dice.whole(32)) for name in ("an_int32", "a_sint32", "a_sfixed32")},
            **{name: plain(dice.whole(32, signed=False)) for name in ("a_uint32", "a_fixed32")},
            **{name: dice.long() for name in ("an_int64", "a_sint64", "a_sfixed64")},
            **{name: dice.long(signed=False) for name in ("a_uint64", "a_fixed64")},
            "single": dice.single(),
            "real": dice.double(),
            "text": plain(dice.text()),
            "blob": blob,
            "state": Value(dice.choice([state, ["OPEN", "PAID"][state]]), state, ["OPEN", "PAID"][state]),
            "numbers": array(dice.some(dice.long)),
            "labels": record({dice.text(): value for value in dice.some(dice.double)}),
            "customers": array(dice.some(lambda: customer(dice))),
            "at": Value(at.given, {"seconds": since // timedelta(seconds=1), "nanos": since.microseconds * 1000}, at.handed),
            "took": Value(f"-3.{millis:03}s", {"seconds": -3, "nanos": -millis * 10**6}, f"-3.{millis:03}s"),
            "wrapped": Value(wrapped.given, {"value": wrapped.native}, wrapped.handed),
            "free": Value([free, None], {"values": [{"string_value": free}, {"null_value": 0}]}, [free, None]),
            "price": Value(price.given, {"value": unscaled.to_bytes((unscaled + (unscaled < 0)).bit_length() // 8 + 1, signed=True),
                                         "precision": len(str(abs(unscaled))), "scale": 4}, price.handed),
            **dice.choice([{}, {"card": plain(dice.whole(32))}, {"iban": plain(dice.text())}]),
        }
        event = record(fields)
        if dice.random() < 0.5:
            event.given["anInt64"] = event.given.pop("an_int64")
        return event

    def compiled(self, schema: Schema) -> Any:
        """Returns the class that protoc makes of the schema's last and innermost message."""
        if schema.schema_str not in self.classes:
            source, output = self.stage.folder / "main.proto", self.stage.folder / "main.pb"
            source.write_text(schema.schema_str or "")
            subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{source.parent}", f"-I{FILES}", "--include_imports",
                            f"--descriptor_set_out={output}", source.name], check=True)
            pool = descriptor_pool.DescriptorPool()
            for file in descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes()).file:
                pool.Add(file)
            message = list(pool.FindFileByName(source.name).message_types_by_name.values())[-1]
            self.classes[schema.schema_str] = message_factory.GetMessageClass(message.nested_types[-1] if message.nested_types else message)
        return self.classes[schema.schema_str]

    def message(self, schema: Schema, native: Any) -> Any:
        return self.compiled(schema)(**native)

    def number(self, message: Any) -> int:
        return int(message.n)

    def serializer(self, schema: Schema) -> Serde:
        serializer: Serde = ProtobufSerializer(self.compiled(schema), self.stage.registry, BY_TOPIC)
        return serializer

    def deserializer(self, schema: Schema) -> Serde:
        # It gets no registry: it would ask for descriptors, and this registry answers with text.
        deserializer: Serde = ProtobufDeserializer(self.compiled(schema), BY_TOPIC)
        return deserializer


FORMATS: dict[str, Callable[[Stage], Format]] = {kind.name: kind for kind in (Avro, Protobuf, JsonSchema)}
