import django.utils.timezone
from django.db import migrations


def create_grants(apps, schema_editor):
    """Give existing single sign-on users one grace period. No provider tokens were stored for them."""
    now = django.utils.timezone.now()
    users = apps.get_model('socialaccount', 'SocialAccount').objects.values_list('user_id', flat=True)
    for user_id in set(users):
        apps.get_model('people', 'ProviderGrant').objects.create(user_id=user_id, confirmed=now, checked=now)


class Migration(migrations.Migration):

    dependencies = [
        ('people', '0005_sign_in_state'),
        ('socialaccount', '0006_alter_socialaccount_extra_data'),
    ]

    operations = [migrations.RunPython(create_grants, migrations.RunPython.noop)]
