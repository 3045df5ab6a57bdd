import redis
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse, JsonResponse
from django.urls import path

settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=['*'], SECRET_KEY='x', INSTALLED_APPS=['django.contrib.auth', 'django.contrib.contenttypes'],
    DATABASES={'default': dict(ENGINE='django.db.backends.postgresql', HOST='db', NAME='postgres', USER='postgres', CONN_MAX_AGE=None)})
application = get_wsgi_application()
cache = redis.Redis('cache')


def page(request):
    with connection.cursor() as cursor:
        cursor.execute("select size from pg_stat_file('crashes')")
        return JsonResponse({'crashes': cursor.fetchone()[0], 'done': list(map(int, cache.lrange('done', 0, -1)))})


def enqueue(request, job):
    cache.rpush('jobs', job)
    return HttpResponse('queued\n')


urlpatterns = [path('', page), path('enqueue/<int:job>', enqueue)]
