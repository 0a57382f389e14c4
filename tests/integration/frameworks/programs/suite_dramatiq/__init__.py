"""The support files that dramatiq's tests/test_redis.py needs, which its source distribution leaves out."""
