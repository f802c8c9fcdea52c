from typing import Any

from django.db import migrations, models


def set_filters(apps: Any, schema_editor: Any) -> None:
    """Store the filters that earlier releases derived from a rule's metric and slug."""
    rules = apps.get_model("monitoring", "Rule").objects.using(schema_editor.connection.alias)
    slugs = ("queue-growing", "queue-without-consumers", "oldest-message-too-old")
    rules.filter(builtin=True, slug__in=slugs).update(diagnosis_filter="unless_healthy")
    rules.filter(builtin=True, slug="dead-letters-arriving").update(diagnosis_filter="unless_retried")
    rules.filter(metric="backlog").update(diagnosis_filter="fault")


class Migration(migrations.Migration):

    dependencies = [
        ('monitoring', '0005_alert_queue'),
    ]

    operations = [
        migrations.AddField(
            model_name='rule',
            name='diagnosis_filter',
            field=models.CharField(blank=True, choices=[('', 'whatever the diagnosis is'), ('fault', 'only if the diagnosis finds a fault'), ('unless_healthy', 'unless the diagnosis finds the queue healthy'), ('unless_retried', 'unless the dead letters are retried successfully')], db_default='', default='', help_text="For a rule on a queue's backlog, the diagnoses with which it raises an alert.", max_length=20),
        ),
        migrations.RunPython(set_filters, migrations.RunPython.noop),
    ]
