"""The expression language of APPLY and FILTER in FT.AGGREGATE, and of the FILTER of an index.

Results are the same on every platform: nothing here uses the C library's mathematics, a locale or a time zone.

Source: https://redis.io/docs/latest/develop/ai/search-and-query/advanced-concepts/aggregations/
"""
