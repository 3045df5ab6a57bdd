"""Stands in for Django's commands, which need the database."""
import sys

import psycopg2

psycopg2.connect('').close()
print('Ran', *sys.argv[1:])
