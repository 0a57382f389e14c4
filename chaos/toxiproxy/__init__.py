"""Network faults between real processes: a server that implements the API of Shopify's toxiproxy, and a mesh of its
proxies.
"""
