"""Random values, each in the three forms that a proof compares."""

import base64
import json
import math
import random
import struct
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any

from stage import Stage


@dataclass(frozen=True)
class Value:
    # In the outbox table.
    given: Any
    # For Confluent's serializers and from its deserializers.
    native: Any
    # For a handler of walpost consume.
    handed: Any


def plain(value: object) -> Value:
    return Value(value, value, value)


def record(fields: Mapping[str, Value]) -> Value:
    return Value(*({name: getattr(value, form) for name, value in fields.items()} for form in ("given", "native", "handed")))


def array(items: list[Value]) -> Value:
    return Value([item.given for item in items], [item.native for item in items], [item.handed for item in items])


def dumps(value: object) -> str:
    """Writes JSON, with all digits of a Decimal."""
    if isinstance(value, dict):
        return "{" + ",".join(f"{json.dumps(key)}:{dumps(member)}" for key, member in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(dumps, value)) + "]"
    return str(value) if isinstance(value, Decimal) else json.dumps(value)


def loads(text: str) -> Any:
    return json.loads(text, parse_float=Decimal)


def difference(expected: Any, found: Any, path: str = "$") -> str | None:
    """Describes the first difference. Only where a float is expected, a number is rounded to one."""
    if isinstance(expected, dict) and isinstance(found, dict) and expected.keys() == found.keys():
        return next(filter(None, (difference(expected[key], found[key], f"{path}.{key}") for key in expected)), None)
    if isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        return next(filter(None, (difference(*pair, f"{path}[{n}]") for n, pair in enumerate(zip(expected, found, strict=True)))), None)
    if isinstance(expected, float) and isinstance(found, int | Decimal):
        found = float(found)
    is_equal = expected == found and isinstance(expected, bool) == isinstance(found, bool)
    return None if is_equal else f"{path}: expected {expected!r}, found {found!r}"


def clock(moment: datetime | time) -> str:
    """Writes a time as walpost does: with 0, 3 or 6 digits after the point, and without an offset."""
    digits = "microseconds" if moment.microsecond % 1000 else "milliseconds" if moment.microsecond else "seconds"
    return moment.replace(tzinfo=None).isoformat(timespec=digits)


class Dice(random.Random):
    def attach(self, stage: Stage) -> Dice:
        self.stage = stage
        # Its offsets had seconds until 1937.
        stage.sql("SET TimeZone = 'Europe/Amsterdam'")
        return self

    def spelled(self, native: object, *others: object) -> Any:
        """Picks what PostgreSQL's to_jsonb makes of a value, or another of its spellings."""
        return self.choice(others) if self.random() < 0.5 else loads(self.stage.sql("SELECT to_jsonb(%s)::text", native)[0][0])

    def some(self, make: Callable[[], Value]) -> list[Value]:
        return [make() for _ in range(self.choice([0, 1, 2, 5]))]

    def whole(self, bits: int, signed: bool = True) -> int:
        low, high = (-(2 ** (bits - 1)), 2 ** (bits - 1) - 1) if signed else (0, 2**bits - 1)
        return self.choice([low, high, 0]) if self.random() < 0.1 else self.randint(low, high) >> self.randrange(bits)

    def long(self, signed: bool = True) -> Value:
        number = self.whole(64, signed)
        return Value(self.choice([number, str(number)]), number, number)

    def text(self) -> str:
        # jsonb has no NUL.
        return "".join(self.choices('aZ0 "\\/\n\t\x01é€😀{[', k=self.choice([0, 1, 7, 30, 200])))

    def double(self) -> Value:
        if self.random() < 0.05:
            return self.choice([Value("Infinity", math.inf, "Infinity"), Value("-Infinity", -math.inf, "-Infinity")])
        return plain(math.ldexp(self.uniform(-1, 1), self.choice([self.randint(-1020, 1023), self.randint(0, 70)])))

    def single(self) -> Value:
        """Makes a number of six digits, which is the shortest text of its float."""
        number = Decimal(f"{self.randint(-999_999, 999_999)}e{self.randint(-30, 30)}")
        return Value(number, struct.unpack("f", struct.pack("f", number))[0], number)

    def decimal(self, precision: int, scale: int) -> Value:
        most = 10 ** self.randint(1, precision) - 1
        number = Decimal(f"{self.choice([most, -most, self.randint(-most, most), self.randint(-most, most)])}e-{scale}")
        return Value(self.spelled(number, number, f"{number:f}"), number, number)

    def blob(self, size: int | None = None) -> Value:
        content = self.randbytes(self.choice([0, 1, 2, 3, 150]) if size is None else size)
        text = base64.b64encode(content).decode()
        return Value(self.spelled(content, text, base64.encodebytes(content).decode().rstrip()), content, text)

    def uuid(self) -> Value:
        value = uuid.UUID(int=self.getrandbits(128))
        return Value(self.spelled(value, str(value)), value, str(value))

    def moment(self, micros: int) -> datetime:
        """Picks a multiple of `micros` in the years 2 to 9998, which no offset moves out of range."""
        day = date(2, 1, 1) + timedelta(days=self.choice([self.randrange(3_651_000), self.randrange(718_000, 745_000)]))
        return datetime.combine(day, time()) + timedelta(microseconds=self.randrange(0, 86_400_000_000, self.choice([micros, micros, 1_000_000])))

    def day(self) -> Value:
        day = self.moment(1).date()
        return Value(self.spelled(day, day.isoformat(), (day - date(1970, 1, 1)).days), day, day.isoformat())

    def time_of_day(self, micros: int) -> Value:
        value = self.moment(micros).time()
        return Value(self.spelled(value, value.isoformat()), value, clock(value))

    def local(self, micros: int) -> Value:
        value = self.moment(micros)
        return Value(self.spelled(value, value.isoformat(), value.isoformat(" ")), value, clock(value))

    def instant(self, micros: int) -> Value:
        value = self.moment(micros).replace(tzinfo=UTC)
        elsewhere = value.astimezone(timezone(timedelta(minutes=self.randrange(-720, 841, 15))))
        return Value(self.spelled(value, f"{clock(value)}Z", elsewhere.isoformat()), value, f"{clock(value)}Z")
