"""The index of each field type of a search index.

Replicas reach the same contents in different orders, so a query must not reveal the order of any dict here.
"""

from __future__ import annotations

from raftkv.indexes.fields.base import FieldIndex
from raftkv.indexes.fields.geo import GeoIndex
from raftkv.indexes.fields.numeric import NumericIndex
from raftkv.indexes.fields.shapes import ShapeIndex
from raftkv.indexes.fields.terms import TagIndex, TextIndex
from raftkv.indexes.fields.vectors import VectorIndex
from raftkv.indexes.numbering import Column, Numbering
from raftkv.indexes.schema import GEO, GEOSHAPE, NUMERIC, TAG, TEXT, Field, Schema


def field_index(field: Field, schema: Schema, numbering: Numbering, languages: Column | None) -> FieldIndex:
    """Return an empty index for a field of ``schema``."""
    if field.kind == TEXT:
        return TextIndex(field, schema, numbering, languages)
    if field.kind == TAG:
        return TagIndex(field, schema, numbering)
    if field.kind == NUMERIC:
        return NumericIndex(field, numbering)
    if field.kind == GEO:
        return GeoIndex(field)
    return ShapeIndex(field) if field.kind == GEOSHAPE else VectorIndex(field, schema.format)
