"""Delete the periodic task that copied the console's database to the nodes. Beat would keep sending it."""

from django.db import migrations


def delete_task(apps, schema_editor):
    tasks = apps.get_model("django_celery_beat", "PeriodicTask").objects.using(schema_editor.connection.alias)
    tasks.filter(task="monitoring.tasks.keep_database_copy").delete()


class Migration(migrations.Migration):

    dependencies = [
        ("django_celery_beat", "0001_initial"),
        ("monitoring", "0011_one_beat"),
    ]

    operations = [
        migrations.RunPython(delete_task, migrations.RunPython.noop),
    ]
