"""The blocking client. Apart from _driver.py, it is generated from quorate/aio."""
